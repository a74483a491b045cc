// Parsing what arrives from other processes: frames, lists of texts and control messages.
#include "millrace/comm/frame.h"

#include <gmock/gmock.h>

#include <functional>
#include <limits>

#include "millrace/base/error.h"
#include "millrace/comm/control/message.h"

namespace millrace {
namespace {

Frame float_frame(int64_t rows, int64_t columns) {
  Frame frame{};
  frame.dtype = 6;
  frame.num_dimensions = 2;
  frame.sizes = {rows, columns};
  frame.bytes = static_cast<uint64_t>(4 * rows * columns);
  frame.inlined.fill(std::byte{7});
  return frame;
}

Frame parse_prefix(const Frame& frame, std::size_t size = sizeof(Frame)) {
  return parse_frame(std::as_bytes(std::span(&frame, 1)).first(size));
}

TEST(ParseFrame, ReturnsWhatWasSent) {
  const Frame small = parse_prefix(float_frame(2, 3), kFrameHeaderBytes + 24);
  EXPECT_EQ(small.fingerprint(), float_frame(2, 3).fingerprint());
  EXPECT_EQ(small.inlined[23], std::byte{7});
  EXPECT_EQ(parse_prefix(float_frame(1 << 20, 1 << 14), kFrameHeaderBytes).bytes,
            Frame::kMaxPayloadBytes);
  EXPECT_EQ(parse_prefix(float_frame(0, 5)).bytes, 0U);
}

TEST(ParseFrame, RejectsWhatCannotBeAFrame) {
  EXPECT_THROW(parse_prefix(float_frame(2, 3), kFrameHeaderBytes - 1), Error);
  EXPECT_THROW(parse_prefix(float_frame(2, 3), kFrameHeaderBytes + 23), Error);
  const std::vector<std::function<void(Frame&)>> damages = {
      [](Frame& frame) { ++frame.magic; },
      [](Frame& frame) { frame.kind = static_cast<Frame::Kind>(4); },
      [](Frame& frame) { frame.num_dimensions = 7; },
      [](Frame& frame) {
        frame.sizes = {-2, -3};
      },
      [](Frame& frame) {
        frame.sizes = {0, 3};
      },
      [](Frame& frame) {
        frame.sizes = {std::numeric_limits<int64_t>::max(), 4};
      },
      [](Frame& frame) { frame.bytes = 18; },
      [](Frame& frame) { frame.bytes = 0; },
      [](Frame& frame) { frame.dtype = Fingerprint::kNoTensor; },
      [](Frame& frame) { frame = float_frame(1 << 20, 1 << 15); },
  };
  for (std::size_t i = 0; i < damages.size(); ++i) {
    Frame frame = float_frame(2, 3);
    damages[i](frame);
    EXPECT_THROW(parse_prefix(frame), Error) << i;
  }
}

TEST(PackedTexts, KeepAnyBytesAndRejectTruncation) {
  const std::vector<std::string> texts = {"", std::string("a\0\xff", 3), std::string(300, 'x')};
  const std::string bytes = pack_texts(texts);
  EXPECT_EQ(unpack_texts(bytes), texts);
  EXPECT_THROW(unpack_texts(bytes.substr(0, bytes.size() - 1)), Error);
  EXPECT_THROW(unpack_texts("abc"), Error);
  EXPECT_THROW(unpack_texts(std::string(8, '\xff')), Error);
}

TEST(ParseControlMessage, WaitsForAWholeMessage) {
  const ControlMessage message{ControlMessage::Kind::kRequest, 3, 70'000, {"set", "", "value"}};
  const std::string bytes = to_bytes(message);
  for (std::size_t size = 0; size < bytes.size(); ++size) {
    std::string_view prefix(bytes.data(), size);
    EXPECT_EQ(parse_control_message(prefix), std::nullopt);
    EXPECT_EQ(prefix.size(), size);
  }
  const std::string two = bytes + bytes;
  std::string_view rest = two;
  EXPECT_EQ(parse_control_message(rest), message);
  EXPECT_EQ(rest, bytes);
}

TEST(ParseControlMessage, RejectsOtherProtocolsAndHugeSizesAtOnce) {
  std::string_view http = "GET";
  EXPECT_THROW(parse_control_message(http), Error);
  for (const std::size_t damaged : {7U, 19U}) {  // the kind, the size
    std::string bytes = to_bytes({});
    bytes[damaged] = 2;
    std::string_view view = bytes;
    EXPECT_THROW(parse_control_message(view), Error) << damaged;
  }
}

}  // namespace
}  // namespace millrace
