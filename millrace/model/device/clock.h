// DeviceClock: when a stream reached given points, measured by events and read without waiting.
// Used from one thread at a time.
#pragma once

#include <c10/core/Event.h>
#include <c10/core/Stream.h>

#include <deque>
#include <functional>

namespace millrace {

class DeviceClock {
 public:
  // Receives a time on the scale of monotonic_s().
  using Reached = std::function<void(double reached_s)>;

  // Of this thread's current stream on `device`, which must be idle. Not for the CPU.
  explicit DeviceClock(c10::Device device);

  // Marks the end of what is queued.
  void mark(Reached reached);
  // Reports the marks that the stream has passed, in order.
  void poll();

 private:
  struct Mark {
    c10::Event event;
    double queued_s;
    Reached reached;
  };

  c10::Event record() const;

  c10::Stream stream_;
  c10::Event last_;  // that was reported
  double last_s_;
  std::deque<Mark> marks_;
};

}  // namespace millrace
