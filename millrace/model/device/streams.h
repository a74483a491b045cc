// Orders work on the streams of a device such as a GPU. The host only queues that work, so a tensor
// that passes to another stream needs an event. On the CPU everything here does nothing.
//
//   producer:  const DeviceEvent ready = DeviceEvent::record(tensor);
//   consumer:  ready.wait();
//              record_on_stream(tensor);
//
// Any thread. One that works on a device first makes it current, with a c10::StreamGuard.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Event.h>
#include <c10/core/Stream.h>

#include <memory>

namespace millrace {

inline constexpr double kDeviceTimeoutS = 600;

// While it lives, this thread's host waits have another timeout than kDeviceTimeoutS.
class DeviceTimeout {
 public:
  explicit DeviceTimeout(double timeout_s);
  ~DeviceTimeout();
  DeviceTimeout(const DeviceTimeout&) = delete;
  DeviceTimeout& operator=(const DeviceTimeout&) = delete;

 private:
  double outer_s_;
};

// A point in a stream. A default-constructed event has already happened.
class DeviceEvent {
 public:
  // After all that is queued on this thread's current stream on `device`.
  static DeviceEvent record(at::Device device);
  // The same on the device of a tensor, which may be undefined.
  static DeviceEvent record(const at::Tensor& tensor);

  // What this thread queues from now on, on its current device or the event's, runs after the
  // event. The host does not wait.
  void wait() const;
  // Blocks the host until the event has happened. Throws Error(kTimeout).
  void synchronize() const;

 private:
  std::shared_ptr<c10::Event> event_;  // shared by all who wait for it
};

// This thread's current stream on a device other than the CPU.
c10::Stream current_stream_on(at::Device device);

// A stream for a background thread.
c10::Stream background_stream(at::Device device);

// Blocks the host until this thread's current stream on `device` has run. Throws Error(kTimeout).
void synchronize(at::Device device);

// For a tensor that another stream allocated: once freed, its memory is not reused until this
// thread's stream has run. Does nothing for an undefined tensor.
void record_on_stream(const at::Tensor& tensor);

}  // namespace millrace
