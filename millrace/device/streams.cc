#include "millrace/device/streams.h"

#include <c10/core/impl/VirtualGuardImpl.h>

namespace millrace {

DeviceEvent DeviceEvent::record(at::Device device) {
  DeviceEvent result;
  if (!device.is_cpu()) {
    result.event_ = std::make_shared<c10::Event>(device.type());
    result.event_->record(c10::impl::VirtualGuardImpl(device.type()).getStream(device));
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

void DeviceEvent::synchronize() const {
  if (event_ != nullptr) {
    event_->synchronize();
  }
}

c10::Stream background_stream(at::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getNewStream(device);
}

void synchronize(at::Device device) {
  if (!device.is_cpu()) {
    const c10::impl::VirtualGuardImpl guard(device.type());
    guard.synchronizeStream(guard.getStream(device));
  }
}

void record_on_stream(const at::Tensor& tensor) {
  if (tensor.defined() && !tensor.is_cpu()) {
    const c10::impl::VirtualGuardImpl guard(tensor.device().type());
    guard.recordDataPtrOnStream(tensor.storage().data_ptr(), guard.getStream(tensor.device()));
  }
}

}  // namespace millrace
