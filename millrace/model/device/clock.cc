#include "millrace/model/device/clock.h"

#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <utility>

#include "millrace/base/clock.h"

namespace millrace {

DeviceClock::DeviceClock(c10::Device device)
    : stream_(c10::impl::VirtualGuardImpl(device.type()).getStream(device)),
      last_(record()),
      last_s_(monotonic_s()) {}

c10::Event DeviceClock::record() const {
  constexpr c10::EventFlag kTiming{1};  // BACKEND_DEFAULT in libtorch 2.15, and TIMING in 2.16
  c10::Event event(stream_.device_type(), kTiming);
  event.record(stream_);
  return event;
}

void DeviceClock::mark(Reached reached) {
  const double queued_s = monotonic_s();
  marks_.push_back({record(), queued_s, std::move(reached)});
}

// Measures from mark to mark, because CUDA's float32 milliseconds are too coarse for a long span.
void DeviceClock::poll() {
  while (!marks_.empty() && marks_.front().event.query()) {
    Mark next = std::move(marks_.front());
    marks_.pop_front();
    last_s_ = std::max(last_s_ + last_.elapsedTime(next.event) / 1000, next.queued_s);
    last_ = std::move(next.event);
    next.reached(last_s_);
  }
}

}  // namespace millrace
