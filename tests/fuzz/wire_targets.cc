// The bytes that arrive from other processes: frames and control messages.
#include <algorithm>
#include <cstring>
#include <span>

#include "millrace/base/error.h"
#include "millrace/comm/control/message.h"
#include "millrace/comm/frame.h"
#include "tests/comm/sealing.h"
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

// The input is sealed rightly, so it reaches the code behind the decryption.
void read_sealed_input(const std::string& input) {
  TlsEnds ends;
  ends.shake_hands();
  PayloadReader reader;
  for (const std::string& message : ends.seal(input, "")) {
    reader.read(ends.server, message);
  }
  for (const std::string& payload : reader.payloads) {
    MILLRACE_CHECK(input.compare(kFrameHeaderBytes, payload.size(), payload) == 0);
  }
}

// The input is added to the records of a frame, which must arrive unchanged or not at all.
void read_changed_records(const std::string& input) {
  TlsEnds ends;
  ends.shake_hands();
  const std::string text(1000, 'x');
  std::string message = ends.seal_note(text).front();
  message.resize(std::max(message.size(), input.size()));
  for (std::size_t i = 0; i < input.size(); ++i) {
    message[i] = static_cast<char>(message[i] ^ input[i]);
  }
  PayloadReader reader;
  reader.read(ends.server, message);
  MILLRACE_CHECK(reader.payloads == std::vector{text});
}

std::vector<std::string> whole_frame_seeds() {
  std::vector<std::string> seeds = frame_seeds();
  seeds.back().append(12'000, 'x');
  return seeds;
}

std::vector<std::string> unchanged_seeds() { return {std::string(1200, '\0')}; }

}  // namespace

std::vector<FuzzTarget> wire_targets() {
  return {{"frame", parse_wire_frame, frame_seeds},
          {"sealed_frame", read_sealed_input, whole_frame_seeds},
          {"changed_records", read_changed_records, unchanged_seeds},
          {"control_message", parse_control_stream, control_seeds}};
}

}  // namespace millrace::testing
