// Frames as TLS records, for an engine that carries messages of a limited size. A frame's header
// and payload are cut into pieces, and the records of one piece are one message.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string_view>

#include "millrace/comm/tls_session.h"
#include "millrace/comm/wire.h"

namespace millrace {

// Small enough that encrypting, sending and decrypting overlap, and work within the cache.
inline constexpr std::size_t kSealedPieceBytes = 256 << 10;
inline constexpr std::size_t kSealedMessageBytes = kSealedPieceBytes + 4096;  // at most

// The message for the piece that starts at `offset` of `parts`. These are a frame's header and
// payload, divided anywhere.
at::Tensor seal_piece(TlsSession& session, std::span<const std::string_view> parts,
                      uint64_t offset);

// Decrypts the messages of one connection straight into the tensors that the listener provides.
class SealedFrameReader {
 public:
  // The frame that `message` completes, if any. Other bytes may follow its records. Throws
  // Error(kPeerLost) unless it is the next message that the other end has sealed.
  std::optional<ReceivedFrame> read(TlsSession& session, std::string_view message,
                                    WireListener& listener);

 private:
  std::optional<ReceivedFrame> current_;
  uint64_t filled_bytes_ = 0;
};

}  // namespace millrace
