// The bytes that arrive from other processes: frames and control messages.
#include <cstring>
#include <span>

#include "millrace/base/error.h"
#include "millrace/comm/control/message.h"
#include "millrace/comm/frame.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

void parse_wire_frame(const std::string& input) {
  const Frame frame = parse_frame(std::as_bytes(std::span(input.data(), input.size())));
  MILLRACE_CHECK(frame.bytes <= Frame::kMaxPayloadBytes);
  if (frame.is_inline()) {
    MILLRACE_CHECK(kFrameHeaderBytes + frame.bytes <= input.size());
    MILLRACE_CHECK(
        std::memcmp(frame.inlined.data(), input.data() + kFrameHeaderBytes, frame.bytes) == 0);
  }
}

std::vector<std::string> frame_seeds() {
  std::vector<std::string> seeds;
  for (const int64_t rows : {0, 2, 1000}) {
    Frame frame{};
    frame.dtype = 6;  // float32
    frame.num_dimensions = 2;
    frame.sizes = {rows, 3};
    frame.bytes = static_cast<uint64_t>(rows * 3 * 4);
    seeds.emplace_back(reinterpret_cast<const char*>(&frame),
                       kFrameHeaderBytes + (frame.is_inline() ? frame.bytes : 0));
  }
  return seeds;
}

void parse_control_stream(const std::string& input) {
  std::string_view rest = input;
  std::string written;
  while (const std::optional<ControlMessage> message = parse_control_message(rest)) {
    written += to_bytes(*message);
  }
  MILLRACE_CHECK(written + std::string(rest) == input);
}

std::vector<std::string> control_seeds() {
  return {to_bytes({ControlMessage::Kind::kHello, 0, 1, {"job", "2", "", "host"}}) +
          to_bytes({ControlMessage::Kind::kHeartbeat, 3})};
}

}  // namespace

std::vector<FuzzTarget> wire_targets() {
  return {{"frame", parse_wire_frame, frame_seeds},
          {"control_message", parse_control_stream, control_seeds}};
}

}  // namespace millrace::testing
