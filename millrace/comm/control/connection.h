// A TCP connection that carries control messages. No call blocks. For one thread at a time.
#pragma once

#include <poll.h>

#include <optional>
#include <string>
#include <utility>

#include "millrace/comm/control/message.h"
#include "millrace/comm/control/socket.h"

namespace millrace {

class ControlConnection {
 public:
  ControlConnection() = default;
  explicit ControlConnection(TcpSocket socket) : socket_(std::move(socket)) {}

  const TcpSocket& socket() const { return socket_; }
  bool is_open() const { return socket_.is_open(); }
  bool has_unsent() const { return !unsent_.empty(); }
  void close() { *this = ControlConnection(); }
  pollfd descriptor() const;  // what to wait for before the next receive()

  // What the socket does not take at once is sent by later calls. A broken connection is reported
  // by receive() only, after all that the other side sent.
  void send(const ControlMessage& message);
  // The next message that has arrived. Closes the connection at its end. Throws what
  // parse_control_message() throws.
  std::optional<ControlMessage> receive();

 private:
  void flush();

  TcpSocket socket_;
  std::string received_;
  std::string unsent_;
};

}  // namespace millrace
