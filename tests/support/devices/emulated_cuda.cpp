// A device "cuda" for a CPU build of PyTorch. Its tensors are ordinary tensors on cuda:N, and their memory is the
// host's. Each operator checks CUDA's rules, and runs the CPU's kernel on aliases of its arguments.
// emulated_cuda.py loads this library, and calls the functions at the end of this file.

#include "emulated_runtime.h"

namespace {

const std::set<std::string> WITHOUT_KERNEL = {
    "_local_scalar_dense", "_reshape_alias", "as_strided", "empty", "empty_strided", "is_set_to", "resize_", "set_",
    "unfold", "view", "view_as_complex", "view_as_real"};
// The host waits for these, to get a value, the size of a result, or an error code.
const std::set<std::string> SYNCHRONIZING = {
    "_linalg_eigh", "_linalg_svd", "_local_scalar_dense", "_unique2", "bincount", "equal", "masked_select", "nonzero",
    "unique_consecutive", "unique_dim"};
const std::set<std::string> INDEXING = {"index", "_index_put_impl_"};
const std::set<std::string> OVERWRITING = {"_foreach_copy_", "_foreach_zero_", "copy_", "fill_", "zero_"};
const long TENSORS_PER_LAUNCH = 64;  // of cat or _foreach; CUDA takes 30 to 110, depending on the number of lists

Tensor tensor_on(Storage storage, const Tensor& like) {
  DispatchKeySet keys(storage.device().is_cpu() ? DispatchKey::CPU : DispatchKey::CUDA);
  Tensor tensor = at::detail::make_tensor<TensorImpl>(std::move(storage), keys, like.dtype());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  tensor._set_conj(like.is_conj());
  tensor._set_neg(like.is_neg());
  return tensor;
}

// Apply a function to a tensor, or to each tensor of a list.
IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& function) {
  if (value.isTensor() && value.toTensor().defined()) {
    return function(value.toTensor());
  }
  if (!value.isList()) {
    return value;
  }
  impl::GenericList mapped(value.toList().elementType());
  for (const IValue& item : value.toListRef()) {
    mapped.push_back(map_tensors(item, function));
  }
  return mapped;
}

// One call of an operator: its device, and the CPU aliases of its arguments.
class Call {
 public:
  explicit Call(const std::string& name) : name_(name) {}
  ~Call() {
    if (generator_) {
      generator_->rename(*device_);
    }
  }

  IValue to_host(const IValue& value, const Argument& argument) {
    if (value.isDevice() && value.toDevice().is_cuda()) {
      device_ = with_index(value.toDevice());
      return Device(kCPU);
    }
    if (value.isStorage() && value.toStorage().device().is_cuda()) {
      return host_storage(value.toStorage());
    }
    return map_tensors(value, [&](const Tensor& tensor) { return host_tensor(tensor, argument); });
  }

  // Call this after `to_host`, which finds the device.
  at::Generator host_generator(const IValue& value) {
    at::Generator generator = value.isNone() ? state.generators.at(device_->index()) : value.toGenerator();
    TORCH_CHECK(generator.device().is_cuda(), "Expected a 'cuda' device type for generator but found 'cpu'");
    generator_ = static_cast<DeviceGenerator*>(generator.unsafeGetGeneratorImpl());
    generator_->rename(kCPU);
    return generator;
  }

  // A kernel may have resized its outputs, or given them other storages.
  void update_arguments() {
    for (auto& [on_device, on_host] : storages_) {
      if (on_host.data() != on_device.data()) {
        on_device.set_data_ptr_noswap(as_device_memory(on_host, on_device.device()));
        on_device.set_nbytes(on_host.nbytes());
      }
    }
    for (auto& [original, alias] : tensors_) {
      if (original.is_cuda()) {
        follow(original, alias);
      }
    }
  }

  Tensor device_tensor(const Tensor& result) {
    for (auto& [original, alias] : tensors_) {
      if (alias.is_same(result)) {
        return original;
      }
    }
    Tensor created = tensor_on(device_storage(result.storage()), result);
    if (!WITHOUT_KERNEL.contains(name_)) {
      state.moved_bytes += use(*created.unsafeGetTensorImpl(), /*writes=*/true, name_);
    }
    return created;
  }

 private:
  Tensor host_tensor(const Tensor& tensor, const Argument& argument) {
    for (auto& [original, alias] : tensors_) {
      if (original.is_same(tensor)) {
        return alias;
      }
    }
    require_device(tensor, argument);
    tensors_.emplace_back(tensor, tensor.is_cuda() ? tensor_on(host_storage(tensor.storage()), tensor) : tensor);
    return tensors_.back().second;
  }

  void require_device(const Tensor& tensor, const Argument& argument) {
    bool is_written = argument.alias_info() && argument.alias_info()->isWrite();
    // The kernels of fused optimizers get pointers to the step counters and the loss scale. The host reads the rate.
    bool is_read_by_kernel = name_.starts_with("_fused_") && argument.name() != "lr";
    bool is_scalar = tensor.dim() == 0 && !is_written && !is_read_by_kernel;
    bool is_index = INDEXING.contains(name_) && argument.name() == "indices";
    if (tensor.is_cuda() && !device_) {
      device_ = tensor.device();
    }
    bool is_allowed = tensor.is_cuda() ? tensor.device() == *device_ : is_scalar || is_index;
    TORCH_CHECK(is_allowed || name_ == "copy_", name_, ": Expected all tensors to be on the same device, but ",
                argument.name(), " is on ", tensor.device());
  }

  Storage host_storage(const Storage& storage) {
    for (auto& [on_device, on_host] : storages_) {
      if (on_device.is_alias_of(storage)) {
        return on_host;
      }
    }
    auto release = [](void* kept) { delete static_cast<Storage*>(kept); };
    DataPtr data(storage.mutable_data(), new Storage(storage), release, kCPU);
    Storage alias(Storage::use_byte_size_t(), storage.nbytes(), std::move(data), GetDefaultCPUAllocator(), true);
    storages_.emplace_back(storage, alias);
    return alias;
  }

  Storage device_storage(const Storage& storage) {
    for (auto& [on_device, on_host] : storages_) {
      if (on_host.is_alias_of(storage)) {
        return on_device;
      }
    }
    DataPtr data = as_device_memory(storage, *device_);
    Storage moved(Storage::use_byte_size_t(), storage.nbytes(), std::move(data), device_allocator, true);
    storages_.emplace_back(moved, storage);
    return moved;
  }

  void follow(const Tensor& original, const Tensor& alias) {
    Storage storage = device_storage(alias.storage());
    if (!storage.is_alias_of(original.storage())) {
      original.unsafeGetTensorImpl()->set_storage_keep_dtype(storage);
    }
    if (original.sizes() != alias.sizes() || original.strides() != alias.strides() ||
        original.storage_offset() != alias.storage_offset()) {
      original.unsafeGetTensorImpl()->set_sizes_and_strides(alias.sizes(), alias.strides(), alias.storage_offset());
    }
  }

  const std::string& name_;
  std::optional<Device> device_;
  DeviceGenerator* generator_ = nullptr;
  std::vector<std::pair<Storage, Storage>> storages_;  // on the device, and on the host
  std::vector<std::pair<Tensor, Tensor>> tensors_;     // as given, and on the host
};

// Return whether CUDA processes the lists of a _foreach operator together, and not tensor by tensor.
bool is_fused(const std::string& name, ArrayRef<IValue> arguments) {
  if (!arguments[0].isTensorList()) {  // the powers of a number, as in Adam(capturable=True)
    return false;
  }
  std::vector<Tensor> first = arguments[0].toTensorVector();
  for (const IValue& argument : arguments) {
    std::vector<Tensor> list = argument.isTensorList() ? argument.toTensorVector() : std::vector<Tensor>();
    for (size_t k = 0; k < list.size(); k++) {
      auto dtype = name == "_foreach_copy_" ? list[0].dtype() : first[0].dtype();
      bool is_alike = list[k].device() == first[0].device() && list[k].dtype() == dtype;
      if (!is_alike || !list[k].is_non_overlapping_and_dense() || list[k].sizes() != first.at(k).sizes() ||
          (list[k].strides() != first[k].strides() && !(list[k].is_contiguous() && first[k].is_contiguous()))) {
        return false;
      }
    }
  }
  return true;
}

// Apply CUDA's rules to copy_(target, source, non_blocking). Return whether the values arrive late.
bool prepare_copy(ArrayRef<IValue> arguments, long stream) {
  const Tensor& target = arguments[0].toTensor();
  const Tensor& source = arguments[1].toTensor();
  bool non_blocking = arguments[2].toBool();
  if (target.numel() == 0 || (target.is_cuda() && source.is_cuda())) {
    return false;
  }
  if (non_blocking && source.is_cpu()) {
    complete_copies(&source.storage(), stream);  // the stream keeps its copies in order
    return false;
  }
  if (non_blocking && is_pinned(target.storage().data())) {
    return true;
  }
  synchronize(target.is_cpu() ? "copy to the host" : "copy to the device", clock_of(stream));
  return false;
}

// A mask is converted with nonzero, and indices on the host are copied to the device.
bool indexing_waits(const IValue& indices) {
  for (const IValue& index : indices.toListRef()) {
    if (index.isTensor() && index.toTensor().defined() &&
        (index.toTensor().is_cpu() || index.toTensor().scalar_type() == kBool)) {
      return true;
    }
  }
  return false;
}

long launches_of(const std::string& name, ArrayRef<IValue> arguments) {
  if (name.starts_with("_foreach") || name == "cat" || name == "_stack") {
    return (arguments[0].toListRef().size() + TENSORS_PER_LAUNCH - 1) / TENSORS_PER_LAUNCH;
  }
  if (name == "linalg_qr" || name == "_linalg_solve_ex" || name == "_linalg_eigh") {  // these may loop over a batch
    const auto sizes = arguments[0].toTensor().sizes();
    return multiply_integers(sizes.slice(0, sizes.size() - 2));
  }
  return name == "baddbmm" ? 2 : 1;  // it first copies its addend into the result
}

// Note what an operator reads and writes, and return its stream.
long use_arguments(const std::string& name, const std::vector<Argument>& parameters, ArrayRef<IValue> arguments) {
  long stream = stream_of(kCUDA);
  if (WITHOUT_KERNEL.contains(name) && !SYNCHRONIZING.contains(name)) {
    return stream;
  }
  for (size_t k = 0; k < parameters.size(); k++) {
    bool writes = parameters[k].alias_info() && parameters[k].alias_info()->isWrite();
    bool updates = writes && !parameters[k].is_out() && !OVERWRITING.contains(name);
    map_tensors(arguments[k], [&](const Tensor& tensor) {
      state.moved_bytes += use(*tensor.unsafeGetTensorImpl(), writes, name) * (updates ? 2 : 1);
      stream = tensor.is_cuda() ? stream_of(tensor.device()) : stream;
      return tensor;
    });
  }
  std::string race = take_race();
  TORCH_CHECK(race.empty(), race);
  return stream;
}

void count_call(const std::string& name, ArrayRef<IValue> arguments, long stream) {
  bool lacks_output_size = name == "repeat_interleave" && arguments.back().isNone();
  if (SYNCHRONIZING.contains(name) || lacks_output_size || (INDEXING.contains(name) && indexing_waits(arguments[1]))) {
    synchronize(name, clock_of(stream));
  }
  if (!WITHOUT_KERNEL.contains(name)) {
    std::lock_guard lock(state.mutex);
    state.launches[name] += launches_of(name, arguments);
  }
}

// The kernel of all operators on the device.
void run(const OperatorHandle& op, Stack* stack) {
  const auto& parameters = op.schema().arguments();
  const std::string name = op.schema().name().substr(std::strlen("aten::"));  // "c10d::" has the same length
  const size_t first = stack->size() - parameters.size();
  ArrayRef<IValue> arguments(stack->data() + first, parameters.size());
  const DispatchKeySet cpu(DispatchKey::CPU);
  at::AutoDispatchBelowADInplaceOrView no_autograd;
  impl::ExcludeDispatchKeyGuard no_modes(python_ks | autocast_dispatch_keyset);

  // The CPU's kernels for these only call other operators, which then run on the device.
  if (name == "native_dropout" || (name.starts_with("_foreach") && !is_fused(name, arguments))) {
    op.redispatchBoxed(cpu, stack);
    return;
  }
  TORCH_CHECK(name != "send" && name != "recv_", "gloo cannot send or receive CUDA tensors");
  const long stream = use_arguments(name, parameters, arguments);
  bool is_late = name == "copy_" && prepare_copy(arguments, stream);
  count_call(name, arguments, stream);

  Call call(name);
  for (size_t k = 0; k < parameters.size(); k++) {
    (*stack)[first + k] = call.to_host(arguments[k], parameters[k]);
  }
  if (auto place = op.schema().argumentIndexWithName("generator")) {
    (*stack)[first + *place] = call.host_generator(arguments[*place]);
  }
  if (is_late) {
    copy_late(arguments[0].toTensor(), arguments[1].toTensor(), stream);
    stack->resize(first + 1);
  } else {
    op.redispatchBoxed(cpu, stack);
  }
  call.update_arguments();
  for (size_t k = first; k < stack->size(); k++) {
    (*stack)[k] = map_tensors((*stack)[k], [&](const Tensor& result) { return call.device_tensor(result); });
  }
}

// Operators without a kernel of their own for the CPU call other operators, on every device.
bool needs_kernel(const OperatorHandle& op) {
  const std::string& name = op.operator_name().name;
  if (!op.hasSchema() || !(name.starts_with("aten::") || name.starts_with("c10d::"))) {
    return false;
  }
  // These have one kernel for all devices, which would choose code that only a CUDA build has.
  bool chooses = name == "aten::copy_" || name == "aten::convolution" || name == "aten::convolution_backward";
  return op.hasKernelForDispatchKey(DispatchKey::CPU) || chooses || name.starts_with("aten::_foreach");
}

struct IgnoredWarnings final : WarningHandler {
  void process(const Warning&) override {}
};

void register_kernels() {
  IgnoredWarnings ignored;  // that the CUDA kernels of c10d are replaced
  WarningUtils::WarningHandlerGuard guard(&ignored);
  auto& dispatcher = Dispatcher::singleton();
  for (const OperatorName& name : dispatcher.getAllOpNames()) {
    if (needs_kernel(*dispatcher.findOp(name))) {
      auto kernel = KernelFunction::makeFromBoxedFunction<&run>();
      new RegistrationHandleRAII(dispatcher.registerImpl(name, DispatchKey::CUDA, kernel, {}, nullptr, "emulated"));
    }
  }
}

}  // namespace

extern "C" {

void start(int count) {
  device_count = count;
  // PyTorch has created its hooks when it was imported, and keeps their address. So they are replaced in place.
  static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));
  new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks;
  impl::DeviceGuardImplRegistrar(kCUDA, new Guard);
  SetAllocator(kCUDA, device_allocator);
  register_kernels();
}

void add_default_generator(GeneratorImpl* generator) {
  state.generators.emplace_back(intrusive_ptr<GeneratorImpl>::reclaim_copy(generator));
}

void resize_storage(StorageImpl* storage, size_t size) {
  Storage host = new_host_storage(size);
  std::memcpy(host.mutable_data(), storage->data(), std::min(size, storage->nbytes()));
  storage->set_data_ptr_noswap(as_device_memory(host, storage->device()));
  storage->set_nbytes(size);
}

int get_device() { return current_index; }
void set_device(int index) { current_index = index; }
long get_stream(int device) { return current_streams[device]; }
void set_stream(int device, long stream) { current_streams[device] = stream; }
void synchronize_device() { Guard().synchronizeDevice(current_index); }
long moved_bytes() { return state.moved_bytes; }
long synchronizations_so_far() { return state.synchronized; }
long allocated_bytes() { return state.bytes; }
long peak_bytes() { return state.peak_bytes; }
void reset_peak_bytes() { state.peak_bytes = state.bytes; }

void count_launch(const char* name, long bytes) {
  std::lock_guard lock(state.mutex);
  state.launches[name]++;
  state.moved_bytes += bytes;
}

// For work that is not an operator. Return the message of a race, or an empty string.
const char* use_tensor(TensorImpl* tensor, bool writes, const char* name) {
  thread_local std::string race;
  use(*tensor, writes, name);
  race = take_race();
  return race.c_str();
}

void record_stream(TensorImpl* tensor, long stream) {
  Guard().recordDataPtrOnStream(tensor->storage().data_ptr(), Guard::numbered(tensor->device(), stream));
}

// Call `report` with each name and its count, for the launches or for the synchronizations.
void report_counts(bool launches, void (*report)(const char*, long)) {
  std::unique_lock lock(state.mutex);
  auto counts = launches ? state.launches : state.synchronizations;
  lock.unlock();
  for (auto& [name, count] : counts) {
    report(name.c_str(), count);
  }
}

}  // extern "C"
