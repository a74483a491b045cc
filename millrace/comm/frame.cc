#include "millrace/comm/frame.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cstring>

#include "millrace/base/error.h"

namespace millrace {
namespace {

constexpr std::size_t kTextLengthBytes = 8;

Error malformed_frame(const std::string& problem) {
  return {ErrorCode::kPeerLost, "received a malformed frame: " + problem};
}

// Whether the payload is the frame's elements, at some element size that a dtype can have.
bool shape_fits_payload(const Frame& frame) {
  constexpr uint64_t kLargestElementBytes = 16;
  if (frame.num_dimensions > frame.sizes.size()) {
    return false;
  }
  if (frame.dtype == Fingerprint::kNoTensor) {
    return frame.bytes == 0;
  }
  const std::span sizes(frame.sizes.data(), frame.num_dimensions);
  if (std::ranges::any_of(sizes, [](int64_t size) { return size < 0; })) {
    return false;
  }
  if (std::ranges::count(sizes, 0) > 0) {
    return frame.bytes == 0;
  }
  uint64_t element_bytes = frame.bytes;
  for (const int64_t size : sizes) {
    if (element_bytes % static_cast<uint64_t>(size) != 0) {
      return false;
    }
    element_bytes /= static_cast<uint64_t>(size);
  }
  return std::has_single_bit(element_bytes) && element_bytes <= kLargestElementBytes;
}

}  // namespace

std::string frame_layout() {
  return fmt::format("protocol 6, frames {:#x} of {} bytes, {}", Frame::kMagic, sizeof(Frame),
                     std::endian::native == std::endian::little ? "little-endian" : "big-endian");
}

Frame parse_frame(std::span<const std::byte> bytes) {
  if (bytes.size() < kFrameHeaderBytes) {
    throw malformed_frame("its header is incomplete");
  }
  Frame frame;
  std::memcpy(static_cast<void*>(&frame), bytes.data(), kFrameHeaderBytes);
  if (frame.magic != Frame::kMagic || frame.kind > Frame::Kind::kBye ||
      frame.content > Frame::Content::kDeviceReply) {
    throw malformed_frame("its format is unknown");
  }
  if (frame.bytes > Frame::kMaxPayloadBytes) {
    throw malformed_frame(fmt::format("its payload of {} bytes exceeds the limit of {}",
                                      frame.bytes, Frame::kMaxPayloadBytes));
  }
  if (frame.kind == Frame::Kind::kMessage && !shape_fits_payload(frame)) {
    throw malformed_frame(fmt::format("its shape does not fit {} bytes", frame.bytes));
  }
  if (frame.is_inline()) {
    if (bytes.size() - kFrameHeaderBytes < frame.bytes) {
      throw malformed_frame("its payload is incomplete");
    }
    std::memcpy(frame.inlined.data(), bytes.data() + kFrameHeaderBytes, frame.bytes);
  }
  return frame;
}

std::string pack_texts(const std::vector<std::string>& texts) {
  std::string bytes;
  for (const std::string& text : texts) {
    for (std::size_t i = 0; i < kTextLengthBytes; ++i) {
      bytes.push_back(static_cast<char>(uint64_t{text.size()} >> (8 * i)));
    }
    bytes += text;
  }
  return bytes;
}

std::vector<std::string> unpack_texts(std::string_view bytes) {
  std::vector<std::string> texts;
  while (!bytes.empty()) {
    if (bytes.size() < kTextLengthBytes) {
      throw malformed_frame("the length of a text is incomplete");
    }
    uint64_t size = 0;
    for (std::size_t i = 0; i < kTextLengthBytes; ++i) {
      size |= uint64_t{static_cast<unsigned char>(bytes[i])} << (8 * i);
    }
    bytes.remove_prefix(kTextLengthBytes);
    if (size > bytes.size()) {
      throw malformed_frame("a text is incomplete");
    }
    texts.emplace_back(bytes.substr(0, size));
    bytes.remove_prefix(size);
  }
  return texts;
}

}  // namespace millrace
