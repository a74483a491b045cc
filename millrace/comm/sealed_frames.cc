#include "millrace/comm/sealed_frames.h"

#include <ATen/ops/empty.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <utility>

namespace millrace {
namespace {

void decrypt_exactly(TlsSession& session, std::span<char> plain) {
  if (session.read(plain) != plain.size()) {
    throw TlsError("a record is incomplete", false);
  }
}

Frame decrypt_frame(TlsSession& session) {
  std::array<char, kFrameHeaderBytes + Frame::kInlineBytes> bytes;
  const std::span<char> plain(bytes);
  decrypt_exactly(session, plain.first(kFrameHeaderBytes));
  uint64_t payload_bytes = 0;
  std::memcpy(&payload_bytes, &bytes[offsetof(Frame, bytes)], sizeof(payload_bytes));
  const std::size_t inlined = payload_bytes <= Frame::kInlineBytes ? payload_bytes : 0;
  decrypt_exactly(session, plain.subspan(kFrameHeaderBytes, inlined));
  return parse_frame(std::as_bytes(plain.first(kFrameHeaderBytes + inlined)));
}

}  // namespace

at::Tensor seal_piece(TlsSession& session, std::span<const std::string_view> parts,
                      uint64_t offset) {
  std::size_t room = kSealedPieceBytes;
  for (const std::string_view part : parts) {
    const std::size_t skipped = std::min<std::size_t>(offset, part.size());
    const std::string_view taken = part.substr(skipped, room);
    session.write(taken);
    offset -= skipped;
    room -= taken.size();
  }
  MILLRACE_CHECK(session.output_bytes() <= kSealedMessageBytes);
  at::Tensor message = at::empty({static_cast<int64_t>(session.output_bytes())}, at::kByte);
  session.take_output(message.data_ptr());
  return message;
}

std::optional<ReceivedFrame> SealedFrameReader::read(TlsSession& session, std::string_view message,
                                                     WireListener& listener) {
  session.set_input(message);
  std::size_t room = kSealedPieceBytes;
  if (!current_) {
    const Frame frame = decrypt_frame(session);
    if (frame.is_inline()) {
      return ReceivedFrame{frame, {}};
    }
    current_ = ReceivedFrame{frame, listener.landing(frame)};
    filled_bytes_ = 0;
    room -= kFrameHeaderBytes;
  }
  const std::size_t count = std::min<std::size_t>(room, current_->frame.bytes - filled_bytes_);
  decrypt_exactly(session,
                  {static_cast<char*>(current_->payload.data_ptr()) + filled_bytes_, count});
  filled_bytes_ += count;
  return filled_bytes_ == current_->frame.bytes ? std::exchange(current_, {}) : std::nullopt;
}

}  // namespace millrace
