// Frames between process 0 and another process on their control connection. They need no thread
// or socket of their own, but are copied on the way.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <optional>
#include <string_view>

#include "millrace/comm/control/control_plane.h"
#include "millrace/comm/wire.h"

namespace millrace {

// Process 0 and the processes below this number exchange all tensors through the backend, which is
// faster and costs two threads for each. The wire counts the last process as number 1.
inline constexpr int kDirectProcesses = 4;

// Whether this frame takes the control connection: notes and failures do, and so do batches and
// state, except for the first few processes. Messages between the ranks of a plan never do.
bool takes_control_connection(const Frame& frame, int from_process, int to_process);

// Never blocks. The payload is held until it has left.
void send_control_frame(ControlPlane& control, int process, const Frame& frame, at::Tensor payload);

// Puts the frames of one process together from its kData events.
class ControlFrameReader {
 public:
  // The frame that `chunk` completes, if any. Throws Error if the chunk does not fit.
  std::optional<ReceivedFrame> read(std::string_view chunk, WireListener& listener);

 private:
  std::optional<ReceivedFrame> current_;
  uint64_t filled_bytes_ = 0;
};

}  // namespace millrace
