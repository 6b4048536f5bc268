#include "streams.h"

#include <c10/core/Allocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <atomic>
#include <utility>

#include "hazards.h"

namespace simulated_cuda {
namespace {

using c10::Device;
using c10::DeviceIndex;
using c10::Stream;

constexpr size_t kStreamsPerPool = 32;

struct DeviceStreams {
  std::vector<StreamIndex> created;
  std::vector<Stream> pool;
  size_t poolRequests = 0;
};

struct Event {
  StreamIndex stream;
  Clock work;
  bool queried = false;
};

auto* const deviceStreams = new DeviceStreams[kMaxDevices];
StreamIndex nextStream = kMaxDevices;
std::atomic<bool> synchronizationForbidden = false;
thread_local DeviceIndex selectedDevice = 0;
thread_local c10::StreamId selectedStreams[kMaxDevices];

Stream makeStream(Device device, c10::StreamId id) {
  return Stream(Stream::UNSAFE, withIndex(device), id);
}

Event readEvent(void* handle) {
  auto lock = lockState();
  return *static_cast<Event*>(handle);
}

void waitAndReport(const Operation& wait) {
  hostWait(wait.clock);
  report(Kind::Synchronization, wait);
}

bool poll(const Clock& work) {
  if (nowSeconds() < work.finishSeconds) return false;
  hostWait(work);
  return true;
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return c10::kCUDA; }

  // Autograd sizes its thread pool once, so only the Python functions follow CUDA_VISIBLE_DEVICES.
  DeviceIndex deviceCount() const noexcept override { return kMaxDevices; }

  Device getDevice() const override { return currentDevice(); }

  void setDevice(Device device) const override { selectedDevice = withIndex(device).index(); }

  void uncheckedSetDevice(Device device) const noexcept override { setDevice(device); }

  Device exchangeDevice(Device device) const override {
    return Device(c10::kCUDA, std::exchange(selectedDevice, withIndex(device).index()));
  }

  Stream getStream(Device device) const override {
    return makeStream(device, selectedStreams[withIndex(device).index()]);
  }

  Stream getDefaultStream(Device device) const override { return makeStream(device, 0); }

  Stream getNewStream(Device device, int /*priority*/) const override {
    auto lock = lockState();
    deviceStreams[withIndex(device).index()].created.push_back(nextStream);
    return makeStream(device, nextStream++);
  }

  Stream getStreamFromGlobalPool(Device device, bool /*highPriority*/) const override {
    auto lock = lockState();
    DeviceStreams& streams = deviceStreams[withIndex(device).index()];
    if (streams.pool.size() < kStreamsPerPool) streams.pool.push_back(getNewStream(device, 0));
    return streams.pool[streams.poolRequests++ % kStreamsPerPool];
  }

  Stream exchangeStream(Stream stream) const override {
    return makeStream(stream.device(), std::exchange(selectedStreams[stream.device_index()], stream.id()));
  }

  bool queryStream(const Stream& stream) const override { return poll(streamClock(indexOf(stream))); }

  void synchronizeStream(const Stream& stream) const override { synchronize("Stream.synchronize", indexOf(stream)); }

  void synchronizeDevice(DeviceIndex index) const override {
    index = withIndex(Device(c10::kCUDA, index)).index();
    auto lock = lockState();
    Clock work = streamClock(index);
    for (StreamIndex stream : deviceStreams[index].created) work.merge(streamClock(stream));
    lock.unlock();
    waitAndReport({"synchronize", index, work});
  }

  void recordDataPtrOnStream(const c10::DataPtr& data, const Stream& stream) const override {
    protectBlock(data.get(), indexOf(stream));
  }

  void record(void** handle, const Stream& stream, DeviceIndex, c10::EventFlag) const override {
    auto lock = lockState();
    Clock work = streamClock(indexOf(stream));
    work.merge(finishedForThisThread());
    work.finishSeconds = std::max(work.finishSeconds, nowSeconds());
    if (!*handle) *handle = new Event;
    *static_cast<Event*>(*handle) = {indexOf(stream), work};
  }

  void destroyEvent(void* handle, DeviceIndex) const noexcept override { delete static_cast<Event*>(handle); }

  void block(void* handle, const Stream& stream) const override {
    if (handle) streamWait(indexOf(stream), readEvent(handle).work);
  }

  void waitStream(const Stream& waiter, const Stream& source) const override {
    streamWait(indexOf(waiter), streamClock(indexOf(source)));
  }

  // The first query of unfinished work fails, so that callers see both answers and polling loops still end.
  bool queryEvent(void* handle) const override {
    if (!handle) return true;
    auto lock = lockState();
    Event& event = *static_cast<Event*>(handle);
    bool queriedBefore = std::exchange(event.queried, true);
    return (queriedBefore || finishedForAnyThread().includes(event.work)) && poll(event.work);
  }

  void synchronizeEvent(void* handle) const override {
    if (!handle) return;
    Event event = readEvent(handle);
    if (finishedForThisThread().includes(event.work)) return;  // This cannot block, so it is not counted.
    waitAndReport({"Event.synchronize", event.stream, event.work});
  }

  double elapsedTime(void* start, void* end, DeviceIndex) const override {
    Clock first = readEvent(start).work, second = readEvent(end).work, finished = finishedForAnyThread();
    TORCH_CHECK(finished.includes(first) && finished.includes(second),
                "Both events must be completed before calculating elapsed time.");
    return 1000 * (second.finishSeconds - first.finishSeconds);
  }
};

C10_REGISTER_GUARD_IMPL(CUDA, Guard);

}  // namespace

Device currentDevice() {
  return Device(c10::kCUDA, selectedDevice);
}

Device withIndex(Device device) {
  TORCH_CHECK(device.index() < kMaxDevices, "CUDA error: invalid device ordinal");
  return device.has_index() ? device : currentDevice();
}

StreamIndex indexOf(Stream stream) {
  return stream.id() == 0 ? stream.device_index() : stream.id();
}

StreamIndex currentStream(Device device) {
  return indexOf(Guard().getStream(device));
}

Operation beginOperation(const std::string& name, Device device) {
  StreamIndex stream = currentStream(device);
  Operation operation{name, stream, launch(stream)};
  report(Kind::Operation, operation);
  return operation;
}

void synchronize(const std::string& reason, StreamIndex stream) {
  TORCH_CHECK(!synchronizationForbidden, "called a synchronizing CUDA operation: ", reason);
  waitAndReport({reason, stream, streamClock(stream)});
}

extern "C" void forbid_synchronization(bool forbidden) {
  synchronizationForbidden = forbidden;
}

extern "C" void launch_idle_kernel(const char* name, double seconds) {
  Operation operation = beginOperation(name, currentDevice());
  operation.clock.finishSeconds = std::max(operation.clock.finishSeconds, nowSeconds()) + seconds;
  streamWait(operation.stream, operation.clock);
}

}  // namespace simulated_cuda
