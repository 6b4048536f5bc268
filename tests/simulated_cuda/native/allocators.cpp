#include "allocators.h"

#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/impl/alloc_cpu.h>

#include <bit>
#include <map>

#include "hazards.h"
#include "streams.h"

namespace simulated_cuda {
namespace {

constexpr size_t kDefaultCapacity = size_t{80} << 30;

c10::CachingAllocator::Stat usedBytes[kMaxDevices];
c10::CachingAllocator::Stat reservedBytes[kMaxDevices];

// PyTorch rounds pinned blocks up to a power of two, and keeps the freed ones for requests of that size.
auto& idlePinnedBlocks = *new std::map<size_t, size_t>;
size_t pinnedBytes = 0;

size_t capacity() {
  const char* bytes = std::getenv("SIMULATED_CUDA_MEMORY");
  return bytes ? std::stoull(bytes) : kDefaultCapacity;
}

// With SIMULATED_CUDA_CACHE=1, freed memory stays reserved until the cache is emptied. Fragmentation is not modeled.
bool cachesBlocks() {
  const char* setting = std::getenv("SIMULATED_CUDA_CACHE");
  return setting && std::string(setting) == "1";
}

void updateReserved(c10::DeviceIndex device, bool keepsIdleBlocks) {
  int64_t idle = reservedBytes[device].current - usedBytes[device].current;
  if (idle < 0) reservedBytes[device].increase(-idle);
  if (idle > 0 && !keepsIdleBlocks) reservedBytes[device].decrease(idle);
}

void reservePinned(size_t bytes) {
  auto lock = lockState();
  size_t block = std::bit_ceil(bytes);
  const char* limit = std::getenv("SIMULATED_CUDA_PINNED");
  bool isCached = idlePinnedBlocks[block] > 0;
  TORCH_CHECK(!limit || pinnedBytes + (isCached ? 0 : block) <= std::stoull(limit), "CUDA error: out of memory");
  if (isCached) {
    --idlePinnedBlocks[block];
  } else {
    pinnedBytes += block;
  }
}

struct Allocation {
  void* address;
  size_t bytes;
  c10::Device device;
};

void release(void* context) {
  std::unique_ptr<Allocation> allocation(static_cast<Allocation*>(context));
  auto lock = lockState();
  if (allocation->device.is_cuda()) {
    usedBytes[allocation->device.index()].decrease(allocation->bytes);
    updateReserved(allocation->device.index(), cachesBlocks());
  } else {
    ++idlePinnedBlocks[std::bit_ceil(allocation->bytes)];
  }
  removeBlock(allocation->address);
  c10::free_cpu(allocation->address);
}

c10::DataPtr acquire(size_t bytes, c10::Device device) {
  if (bytes == 0) return {nullptr, device};
  if (!device.is_cuda()) reservePinned(bytes);
  void* address = c10::alloc_cpu(bytes);
  auto lock = lockState();
  if (device.is_cuda()) {
    usedBytes[device.index()].increase(bytes);
    updateReserved(device.index(), cachesBlocks());
  }
  addBlock(address, bytes, device.is_cuda() ? currentStream(device) : kPinned);
  return {address, new Allocation{address, bytes, device}, release, device};
}

struct PinnedAllocator final : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override { return acquire(bytes, c10::kCPU); }

  void copy_data(void* to, const void* from, size_t bytes) const override { default_copy_data(to, from, bytes); }
};

// Idle blocks count, because PyTorch releases them before it gives up.
size_t unallocatedBytes(c10::DeviceIndex device) {
  auto lock = lockState();
  size_t total = capacity();
  return total - std::min<size_t>(total, usedBytes[device].current);
}

struct DeviceAllocator final : c10::DeviceAllocator {
  c10::DataPtr allocate(size_t bytes) override {
    TORCH_CHECK_WITH(OutOfMemoryError, bytes <= unallocatedBytes(currentDevice().index()),
                     "CUDA out of memory. Tried to allocate ", bytes, " bytes.");
    return acquire(bytes, currentDevice());
  }

  void copy_data(void* to, const void* from, size_t bytes) const override { default_copy_data(to, from, bytes); }

  bool initialized() override { return true; }

  void emptyCache(c10::MempoolId_t) override {
    auto lock = lockState();
    for (c10::DeviceIndex device = 0; device < kMaxDevices; ++device) updateReserved(device, false);
  }

  void recordStream(const c10::DataPtr& data, c10::Stream stream) override {
    protectBlock(data.get(), indexOf(stream));
  }

  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex device) override {
    auto lock = lockState();
    c10::CachingDeviceAllocator::DeviceStats stats;
    updateReserved(device, cachesBlocks());
    stats.allocated_bytes[0] = stats.active_bytes[0] = usedBytes[device];
    stats.reserved_bytes[0] = reservedBytes[device];
    return stats;
  }

  void resetAccumulatedStats(c10::DeviceIndex device) override {
    auto lock = lockState();
    usedBytes[device].reset_accumulated();
    reservedBytes[device].reset_accumulated();
  }

  void resetPeakStats(c10::DeviceIndex device) override {
    auto lock = lockState();
    usedBytes[device].reset_peak();
    reservedBytes[device].reset_peak();
  }

  std::pair<size_t, size_t> getMemoryInfo(c10::DeviceIndex device) override {
    auto lock = lockState();
    size_t total = capacity();
    updateReserved(device, cachesBlocks());
    return {total - std::min<size_t>(total, reservedBytes[device].current), total};
  }
};

}  // namespace

extern "C" int64_t pinned_bytes() {
  auto lock = lockState();
  return pinnedBytes;
}

extern "C" void release_idle_pinned_blocks() {
  auto lock = lockState();
  for (auto [block, count] : idlePinnedBlocks) pinnedBytes -= block * count;
  idlePinnedBlocks.clear();
}

c10::Allocator* deviceAllocator() {
  static auto* allocator = new DeviceAllocator;
  return allocator;
}

c10::Allocator* pinnedAllocator() {
  static auto* allocator = new PinnedAllocator;
  return allocator;
}

}  // namespace simulated_cuda
