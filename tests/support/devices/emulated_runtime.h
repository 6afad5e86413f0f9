// The emulated device's memory, streams, events and generators. Only emulated_cuda.cpp includes this file.

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <atomic>
#include <cstring>
#include <map>
#include <mutex>
#include <set>

#include "stream_order.h"

using namespace c10;
using at::Tensor;

namespace {

struct LateCopy {
  Tensor target;  // in pinned memory
  Tensor values;
  long stream;
  long launch;
};

// The state of the devices. It is never destroyed, because tensors may outlive this library's static objects.
struct State {
  std::recursive_mutex mutex;
  std::vector<at::Generator> generators;  // the default generator of each device
  std::set<const void*> pinned;
  std::vector<LateCopy> late_copies;
  std::map<std::string, long> launches;          // by operator
  std::map<std::string, long> synchronizations;  // by cause
  std::atomic<long> synchronized = 0;
  std::atomic<long> moved_bytes = 0;  // that kernels have read and written
  std::atomic<long> streams = 0;      // all devices share the default stream, whose number is 0
  StreamOrder order;
  long bytes = 0;
  long peak_bytes = 0;
};
State& state = *new State;
DeviceIndex device_count = 0;
thread_local DeviceIndex current_index = 0;
thread_local long current_streams[128] = {};  // by device

Device with_index(Device device) {
  TORCH_CHECK(device.index() < device_count, "CUDA error: invalid device ordinal");
  return device.has_index() ? device : Device(kCUDA, current_index);
}

long stream_of(Device device) { return current_streams[with_index(device).index()]; }

// Synchronization

// Complete the non-blocking copies that the host has waited for, and those into a storage that a stream now reads.
void complete_copies(const Storage* into = nullptr, long reader = 0) {
  std::vector<LateCopy> completed;  // freed after the lock, because freeing may wait for Python's lock
  std::lock_guard lock(state.mutex);
  at::AutoDispatchBelowADInplaceOrView no_autograd;
  impl::ExcludeDispatchKeyGuard no_modes(python_ks);
  completed.swap(state.late_copies);
  for (LateCopy& copy : completed) {
    bool is_read = into && copy.target.storage().is_alias_of(*into);
    if (is_read ? state.order.comes_before(copy.stream, copy.launch, reader)
                : state.order.is_complete(copy.stream, copy.launch)) {
      copy.target.copy_(copy.values);
    } else {
      state.late_copies.push_back(copy);
    }
  }
}

Clock clock_of(long stream) {
  std::lock_guard lock(state.mutex);
  return state.order.record(stream);
}

// Let the host know that an event has been reached.
void reach(const Clock& event) {
  std::unique_lock lock(state.mutex);
  state.order.host_waits(event);
  lock.unlock();
  complete_copies();
}

void synchronize(const std::string& cause, const Clock& event) {
  reach(event);
  std::lock_guard lock(state.mutex);
  state.synchronizations[cause]++;
  state.synchronized++;
}

// Note that the current stream reads or writes a tensor. Return the tensor's bytes, without those that it repeats.
long use(const TensorImpl& tensor, bool writes, const std::string& name) {
  if (!tensor.is_cuda() || tensor.numel() == 0) {
    return 0;
  }
  const long element = tensor.itemsize();
  long bytes = element;
  Region region{tensor.storage_offset() * element};
  for (long axis = 0; axis < tensor.dim(); axis++) {
    if (tensor.strides()[axis] != 0) {
      region.axes.emplace_back(tensor.sizes()[axis], tensor.strides()[axis] * element);
      bytes *= tensor.sizes()[axis];
    }
  }
  region.axes.emplace_back(element, 1);
  std::lock_guard lock(state.mutex);
  state.order.use(tensor.storage().data(), region, writes, stream_of(tensor.device()), name);
  return bytes;
}

std::string take_race() {
  std::lock_guard lock(state.mutex);
  std::string race = state.order.take_race();
  return race.empty() ? race : "a race between CUDA streams: " + race;
}

// Leave garbage in `target` until the host has waited for the stream.
void copy_late(const Tensor& target, const Tensor& source, long stream) {
  Tensor values = source.clone();
  if (target.is_floating_point()) {
    target.fill_(NAN);
  } else {
    target.fill_(85);
  }
  std::lock_guard lock(state.mutex);
  state.late_copies.push_back({target, values, stream, state.order.launch(stream)});
}

// Memory

void count_bytes(long change) {
  std::lock_guard lock(state.mutex);
  state.bytes += change;
  state.peak_bytes = std::max(state.peak_bytes, state.bytes);
}

// Return the memory of a CPU storage as the memory of a device.
DataPtr as_device_memory(const Storage& host, Device device) {
  std::lock_guard lock(state.mutex);
  count_bytes(host.nbytes());
  state.order.allocate(host.data(), stream_of(device));
  auto release = [](void* context) {
    auto* kept = static_cast<Storage*>(context);
    count_bytes(-static_cast<long>(kept->nbytes()));
    std::unique_lock lock(state.mutex);
    state.order.release(kept->data());
    lock.unlock();
    delete kept;
  };
  return DataPtr(host.mutable_data(), new Storage(host), release, device);
}

Storage new_host_storage(size_t size) {
  return Storage(Storage::use_byte_size_t(), size, GetDefaultCPUAllocator(), /*resizable=*/true);
}

struct DeviceAllocator final : Allocator {
  DataPtr allocate(size_t size) override { return as_device_memory(new_host_storage(size), with_index(kCUDA)); }
  void copy_data(void* target, const void* source, size_t size) const override { std::memcpy(target, source, size); }
};
auto* device_allocator = new DeviceAllocator;

struct PinnedAllocator final : Allocator {
  DataPtr allocate(size_t size) override {
    void* data = std::aligned_alloc(64, size / 64 * 64 + 64);
    std::lock_guard lock(state.mutex);
    state.pinned.insert(data);
    return DataPtr(data, data, release, kCPU);
  }
  static void release(void* data) {
    std::lock_guard lock(state.mutex);
    state.pinned.erase(data);
    std::free(data);
  }
  void copy_data(void* target, const void* source, size_t size) const override { std::memcpy(target, source, size); }
};
auto* pinned_allocator = new PinnedAllocator;

bool is_pinned(const void* data) {
  std::lock_guard lock(state.mutex);
  return state.pinned.contains(data);
}

// What PyTorch asks of a type of device

// The CPU's generator under the name of a device. The CPU's kernels accept it while it is renamed.
struct DeviceGenerator final : at::CPUGeneratorImpl {
  explicit DeviceGenerator(Device device) { rename(device); }
  void rename(Device device) { device_ = device; }
};

// All work is done at once. Streams and events only record the order that a GPU would keep.
struct Guard final : impl::DeviceGuardImplInterface {
  DeviceType type() const override { return kCUDA; }
  DeviceIndex deviceCount() const noexcept override { return device_count; }
  Device getDevice() const override { return Device(kCUDA, current_index); }
  void setDevice(Device device) const override { current_index = with_index(device).index(); }
  void uncheckedSetDevice(Device device) const noexcept override { setDevice(device); }
  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }
  static Stream numbered(Device device, long number) { return Stream(Stream::UNSAFE, with_index(device), number); }
  Stream getStream(Device device) const override { return numbered(device, stream_of(device)); }
  Stream getDefaultStream(Device device) const override { return numbered(device, 0); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  Stream getNewStream(Device device, int) const override { return numbered(device, ++state.streams); }
  Stream exchangeStream(Stream stream) const override {
    return numbered(stream.device(), std::exchange(current_streams[stream.device_index()], stream.id()));
  }
  void record(void** event, const Stream& stream, const DeviceIndex, const EventFlag) const override {
    delete static_cast<Clock*>(std::exchange(*event, new Clock(clock_of(stream.id()))));
  }
  void destroyEvent(void* event, const DeviceIndex) const noexcept override { delete static_cast<Clock*>(event); }
  void block(void* event, const Stream& stream) const override {
    std::lock_guard lock(state.mutex);
    state.order.stream_waits(stream.id(), *static_cast<Clock*>(event));
  }
  void recordDataPtrOnStream(const DataPtr& data, const Stream& stream) const override {
    std::lock_guard lock(state.mutex);
    state.order.record_stream(data.get(), stream.id());
  }
  bool queryEvent(void* event) const override {
    reach(*static_cast<Clock*>(event));
    return true;
  }
  bool queryStream(const Stream& stream) const override {
    reach(clock_of(stream.id()));
    return true;
  }
  void synchronizeEvent(void* event) const override { synchronize("synchronize", *static_cast<Clock*>(event)); }
  void synchronizeStream(const Stream& stream) const override { synchronize("synchronize", clock_of(stream.id())); }
  void synchronizeDevice(const DeviceIndex) const override {
    std::unique_lock lock(state.mutex);
    state.order.host_waits_for_all();
    lock.unlock();
    synchronize("synchronize", {});
  }
};

struct Hooks final : at::CUDAHooksInterface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex getCurrentDevice() const override { return current_index; }
  DeviceIndex deviceCount() const override { return device_count; }
  int getNumGPUs() const override { return device_count; }
  bool isPinnedPtr(const void* data) const override { return is_pinned(data); }
  Allocator* getPinnedMemoryAllocator() const override { return pinned_allocator; }
  Allocator* getCUDADeviceAllocator() const override { return device_allocator; }
  const at::Generator& getDefaultGenerator(DeviceIndex index) const override {
    return state.generators.at(with_index(Device(kCUDA, index)).index());
  }
  at::Generator getNewGenerator(DeviceIndex index) const override {
    return at::make_generator<DeviceGenerator>(Device(kCUDA, index));
  }
  double batchnormMinEpsilonCuDNN() const override { return 0; }
  long versionCuDNN() const override { return 0; }
  bool supportsDilatedConvolutionWithCuDNN() const override { return false; }
};

}  // namespace
