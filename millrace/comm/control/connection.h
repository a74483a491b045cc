// A TLS connection that carries control messages. No call blocks. For one thread at a time.
#pragma once

#include <poll.h>

#include <optional>
#include <string>
#include <string_view>
#include <utility>

#include "millrace/comm/control/message.h"
#include "millrace/comm/control/socket.h"
#include "millrace/comm/tls_session.h"

namespace millrace {

class ControlConnection {
 public:
  ControlConnection() = default;
  // Messages wait until the other end has proved that it knows `secret`.
  ControlConnection(TcpSocket socket, TlsSession::Role role, const std::string& secret);

  const TcpSocket& socket() const { return socket_; }
  bool is_open() const { return socket_.is_open(); }
  bool has_unsent() const { return !unsent_.empty(); }
  void close() { *this = ControlConnection(); }
  pollfd descriptor() const;  // what to wait for before the next receive()

  // What the socket does not take at once is sent by later calls. A broken connection is reported
  // by receive() only, after all that the other side sent.
  void send(const ControlMessage& message);
  // The next message that has arrived. Closes the connection at its end. Throws TlsError, and what
  // parse_control_message() throws.
  std::optional<ControlMessage> receive();

 private:
  void flush();
  void decrypt(std::string_view records);

  TcpSocket socket_;
  std::optional<TlsSession> tls_;
  bool is_established_ = false;
  std::string received_;
  std::string unsealed_;  // messages that wait for the handshake
  std::string unsent_;    // records
};

}  // namespace millrace
