#include "millrace/comm/control/message.h"

#include "millrace/base/error.h"
#include "millrace/comm/frame.h"

namespace millrace {
namespace {

// The header: the magic, then kind, generation, number and size as little-endian 32-bit words.
constexpr std::string_view kControlMagic = "MRC1";
constexpr std::size_t kWordBytes = 4;
constexpr std::size_t kControlHeaderBytes = 5 * kWordBytes;

uint32_t word_at(std::string_view bytes, std::size_t index) {
  uint32_t word = 0;
  for (std::size_t i = 0; i < kWordBytes; ++i) {
    word |= uint32_t{static_cast<unsigned char>(bytes[index * kWordBytes + i])} << (8 * i);
  }
  return word;
}

Error not_a_control_message() {
  return {ErrorCode::kPeerLost, "received bytes that are not a Millrace control message"};
}

}  // namespace

std::string to_bytes(const ControlMessage& message) {
  const std::string body = pack_texts(message.texts);
  MILLRACE_CHECK(body.size() <= ControlMessage::kMaxBytes);
  std::string bytes(kControlMagic);
  for (const uint32_t word : {static_cast<uint32_t>(message.kind), message.generation,
                              message.number, static_cast<uint32_t>(body.size())}) {
    for (std::size_t i = 0; i < kWordBytes; ++i) {
      bytes.push_back(static_cast<char>(word >> (8 * i)));
    }
  }
  return bytes + body;
}

std::optional<ControlMessage> parse_control_message(std::string_view& bytes) {
  if (!kControlMagic.starts_with(bytes.substr(0, kControlMagic.size()))) {
    throw not_a_control_message();
  }
  if (bytes.size() < kControlHeaderBytes) {
    return std::nullopt;
  }
  const uint32_t kind = word_at(bytes, 1);
  const std::size_t size = word_at(bytes, 4);
  if (kind > static_cast<uint32_t>(ControlMessage::Kind::kAdmitted) ||
      size > ControlMessage::kMaxBytes) {
    throw not_a_control_message();
  }
  if (bytes.size() - kControlHeaderBytes < size) {
    return std::nullopt;
  }
  ControlMessage message{static_cast<ControlMessage::Kind>(kind), word_at(bytes, 2),
                         word_at(bytes, 3), unpack_texts(bytes.substr(kControlHeaderBytes, size))};
  bytes.remove_prefix(kControlHeaderBytes + size);
  return message;
}

}  // namespace millrace
