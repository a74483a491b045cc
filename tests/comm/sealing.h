// Both ends of a TLS connection in one thread, and frames to send over it.
#pragma once

#include <ATen/ops/empty.h>

#include <array>
#include <string>
#include <vector>

#include "millrace/comm/sealed_frames.h"

namespace millrace {

struct TlsEnds {
  explicit TlsEnds(const std::string& client_secret = "a", const std::string& server_secret = "a")
      : client(TlsSession::Role::kClient, client_secret),
        server(TlsSession::Role::kServer, server_secret) {}

  static bool pass(TlsSession& from, TlsSession& to) {
    const std::string records = from.take_output();
    to.set_input(records);
    return to.shake_hands();
  }

  bool shake_hands() {
    pass(client, server);
    return pass(server, client) && pass(client, server);
  }

  // The messages for a header and its payload.
  std::vector<std::string> seal(std::string_view header, std::string_view payload) {
    std::vector<std::string> messages;
    for (uint64_t offset = 0; offset < header.size() + payload.size();
         offset += kSealedPieceBytes) {
      const at::Tensor message = seal_piece(client, std::array{header, payload}, offset);
      messages.emplace_back(static_cast<const char*>(message.data_ptr()), message.nbytes());
    }
    return messages;
  }

  std::vector<std::string> seal_note(std::string_view text) {
    Frame frame{};
    frame.kind = Frame::Kind::kNote;
    frame.bytes = text.size();
    return seal({reinterpret_cast<const char*>(&frame), kFrameHeaderBytes}, text);
  }

  TlsSession client;
  TlsSession server;
};

// Reads sealed messages, and keeps the payload of each complete frame.
class PayloadReader : private WireListener {
 public:
  void read(TlsSession& session, std::string_view message) {
    if (const std::optional<ReceivedFrame> received = reader_.read(session, message, *this)) {
      const Frame& frame = received->frame;
      const void* bytes = frame.is_inline() ? frame.inlined.data() : received->payload.data_ptr();
      payloads.emplace_back(static_cast<const char*>(bytes), frame.bytes);
    }
  }

  std::vector<std::string> payloads;

 private:
  at::Tensor landing(const Frame& frame) override {
    if (frame.bytes > 8 * kSealedPieceBytes) {
      throw Error(ErrorCode::kPeerLost, "too large for a test");
    }
    return at::empty({static_cast<int64_t>(frame.bytes)}, at::kByte);
  }
  void on_frame(int /*process*/, const Frame& /*frame*/, at::Tensor /*payload*/) override {}
  void on_lost(int /*process*/, const std::string& /*why*/) override {}

  SealedFrameReader reader_;
};

}  // namespace millrace
