#include "millrace/comm/control/control_frames.h"

#include <algorithm>
#include <cstring>
#include <memory>
#include <span>
#include <string>
#include <utility>

namespace millrace {

bool takes_control_connection(const Frame& frame, int from_process, int to_process) {
  if (from_process != 0 && to_process != 0) {
    return false;
  }
  return frame.kind != Frame::Kind::kMessage ||
         (frame.tag_kind >= kFirstProcessKind &&
          std::max(from_process, to_process) >= kDirectProcesses);
}

void send_control_frame(ControlPlane& control, int process, const Frame& frame,
                        at::Tensor payload) {
  std::string header(reinterpret_cast<const char*>(&frame),
                     kFrameHeaderBytes + (frame.is_inline() ? frame.bytes : 0));
  const std::string_view body =
      frame.is_inline()
          ? std::string_view()
          : std::string_view(static_cast<const char*>(payload.data_ptr()), frame.bytes);
  control.send(process, std::move(header), body, std::make_shared<at::Tensor>(std::move(payload)));
}

std::optional<ReceivedFrame> ControlFrameReader::read(std::string_view chunk,
                                                      WireListener& listener) {
  if (!current_) {
    const Frame frame = parse_frame(std::as_bytes(std::span(chunk)));
    if (frame.is_inline()) {
      return ReceivedFrame{frame, {}};
    }
    current_ = ReceivedFrame{frame, listener.landing(frame)};
    filled_bytes_ = 0;
    return std::nullopt;
  }
  if (chunk.size() > current_->frame.bytes - filled_bytes_) {
    throw Error(ErrorCode::kPeerLost, "received more bytes than the frame announced");
  }
  std::memcpy(static_cast<char*>(current_->payload.data_ptr()) + filled_bytes_, chunk.data(),
              chunk.size());
  filled_bytes_ += chunk.size();
  return filled_bytes_ == current_->frame.bytes ? std::exchange(current_, {}) : std::nullopt;
}

}  // namespace millrace
