#include "millrace/model/device/streams.h"

#include <c10/core/impl/VirtualGuardImpl.h>
#include <fmt/format.h>

#include <chrono>
#include <thread>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/error.h"

namespace millrace {
namespace {

// A longer wait sleeps between its queries, for a share of the time that has passed.
constexpr double kDeviceSpinS = 0.005;
constexpr double kDeviceSleepShare = 0.005;

thread_local double device_timeout_s = kDeviceTimeoutS;

}  // namespace

DeviceTimeout::DeviceTimeout(double timeout_s)
    : outer_s_(std::exchange(device_timeout_s, timeout_s)) {}

DeviceTimeout::~DeviceTimeout() { device_timeout_s = outer_s_; }

DeviceEvent DeviceEvent::record(at::Device device) {
  DeviceEvent result;
  if (!device.is_cpu()) {
    result.event_ = std::make_shared<c10::Event>(device.type());
    result.event_->record(current_stream_on(device));
  }
  return result;
}

DeviceEvent DeviceEvent::record(const at::Tensor& tensor) {
  return tensor.defined() ? record(tensor.device()) : DeviceEvent();
}

// A copy between two devices runs on the thread's stream on the source, so that one waits too.
void DeviceEvent::wait() const {
  if (event_ == nullptr) {
    return;
  }
  const c10::impl::VirtualGuardImpl guard(event_->device_type());
  event_->block(guard.getStream(event_->device()));
  if (const at::Device current = guard.getDevice(); current != event_->device()) {
    event_->block(guard.getStream(current));
  }
}

// Polls, because the driver's own wait has no timeout.
void DeviceEvent::synchronize() const {
  if (event_ == nullptr) {
    return;
  }
  const double start_s = monotonic_s();
  while (!event_->query()) {
    const double waited_s = monotonic_s() - start_s;
    if (waited_s > device_timeout_s) {
      throw Error(ErrorCode::kTimeout, fmt::format("{} has not finished its work within {:g} s; "
                                                   "check the device, or raise parallel.timeout_s",
                                                   event_->device().str(), device_timeout_s));
    }
    if (waited_s < kDeviceSpinS) {
      std::this_thread::yield();
    } else {
      std::this_thread::sleep_for(std::chrono::duration<double>(waited_s * kDeviceSleepShare));
    }
  }
}

c10::Stream current_stream_on(at::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getStream(device);
}

c10::Stream background_stream(at::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getNewStream(device);
}

void synchronize(at::Device device) { DeviceEvent::record(device).synchronize(); }

void record_on_stream(const at::Tensor& tensor) {
  if (tensor.defined() && !tensor.is_cpu()) {
    const c10::impl::VirtualGuardImpl guard(tensor.device().type());
    guard.recordDataPtrOnStream(tensor.storage().data_ptr(), guard.getStream(tensor.device()));
  }
}

}  // namespace millrace
