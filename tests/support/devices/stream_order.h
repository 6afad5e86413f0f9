// Finds work on two streams that a GPU could run in either order, although one part writes what the other uses.
// Like torch.cuda._sanitizer, it keeps a vector clock for each stream. It also tells the views of one allocation
// apart, and checks that memory is not freed too early. The caller holds a lock.

#include <algorithm>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

using Clock = std::map<long, long>;  // for each stream, the last of its launches that is known to be complete

// The bytes of a view within its allocation.
struct Region {
  long offset;
  std::vector<std::pair<long, long>> axes;  // sizes and strides; the last axis has the bytes of one element
  auto operator<=>(const Region&) const = default;

  long end() const {
    long last = offset;
    for (auto [size, stride] : axes) {
      last += (size - 1) * stride;
    }
    return last + 1;
  }

  bool overlaps(const Region& other) const {
    if (end() <= other.offset || other.end() <= offset) {
      return false;
    }
    std::vector<bool> is_used(std::max(end(), other.end()));
    bool is_shared = false;
    visit(offset, 0, [&](long byte) { is_used[byte] = true; });
    other.visit(other.offset, 0, [&](long byte) { is_shared |= is_used[byte]; });
    return is_shared;
  }

  void visit(long start, size_t axis, const auto& function) const {
    if (axis == axes.size()) {
      return function(start);
    }
    for (long k = 0; k < axes[axis].first; k++) {
      visit(start + k * axes[axis].second, axis + 1, function);
    }
  }
};

class StreamOrder {
 public:
  long launch(long stream) { return ++streams_[stream][stream]; }
  Clock record(long stream) { return streams_[stream]; }
  void stream_waits(long stream, const Clock& event) { merge(streams_[stream], event); }
  void host_waits(const Clock& event) { merge(host_, event); }
  void host_waits_for_all() {
    for (auto& [stream, clock] : streams_) {
      host_waits(clock);
    }
  }
  bool is_complete(long stream, long launch) { return host_[stream] >= launch; }
  bool comes_before(long stream, long launch, long next_stream) {
    return is_complete(stream, launch) || streams_[next_stream][stream] >= launch;
  }

  void allocate(const void* memory, long stream) { allocations_[memory] = {stream}; }
  void record_stream(const void* memory, long stream) { allocations_[memory].recorded.insert(stream); }

  void use(const void* memory, const Region& region, bool writes, long stream, const std::string& name) {
    for (auto& [other, last] : std::exchange(freed_[stream], {})) {
      if (!comes_before(other, last.launch, stream)) {
        race_ = describe(name, stream) + " may reuse freed memory, and does not wait for " +
                describe(last.name, other) + "; keep that tensor alive, or call record_stream";
      }
    }
    auto& by_stream = allocations_[memory].uses;
    for (auto& [other, uses] : by_stream) {
      if (other == stream) {
        continue;
      }
      std::erase_if(uses, [&](const auto& entry) { return is_complete(other, entry.second.launch); });
      for (auto& [kind, earlier] : uses) {
        auto& [used, wrote] = kind;
        if ((writes || wrote) && !comes_before(other, earlier.launch, stream) && region.overlaps(used)) {
          race_ = describe(name, stream) + " does not wait for " + describe(earlier.name, other);
        }
      }
    }
    by_stream[stream][{region, writes}] = {launch(stream), name};
  }

  // PyTorch gives freed memory to the next tensor of the stream that allocated it, without waiting for other streams.
  void release(const void* memory) {
    Allocation& allocation = allocations_[memory];
    for (auto& [other, uses] : allocation.uses) {
      for (auto& [kind, last] : uses) {
        if (!allocation.recorded.contains(other) && !comes_before(other, last.launch, allocation.stream)) {
          freed_[allocation.stream].emplace_back(other, last);
        }
      }
    }
    allocations_.erase(memory);
  }

  // Return the last race since the previous call, or an empty string.
  std::string take_race() { return std::exchange(race_, ""); }

 private:
  struct Use {
    long launch;
    std::string name;
  };
  struct Allocation {
    long stream = 0;
    std::set<long> recorded;
    std::map<long, std::map<std::pair<Region, bool>, Use>> uses;  // by stream: each region's last read and write
  };

  static void merge(Clock& clock, const Clock& other) {
    for (auto [stream, launch] : other) {
      clock[stream] = std::max(clock[stream], launch);
    }
  }
  static std::string describe(const std::string& name, long stream) {
    return name + " on stream " + std::to_string(stream);
  }

  std::map<long, Clock> streams_;
  Clock host_;
  std::map<const void*, Allocation> allocations_;
  std::map<long, std::vector<std::pair<long, Use>>> freed_;  // by stream: other streams' uses of what it has freed
  std::string race_;
};
