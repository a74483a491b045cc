#include "millrace/comm/control/connection.h"

#include <sys/socket.h>

#include <array>
#include <cerrno>
#include <string_view>

namespace millrace {

pollfd ControlConnection::descriptor() const {
  return {socket_.fd(), static_cast<short>(unsent_.empty() ? POLLIN : POLLIN | POLLOUT), 0};
}

void ControlConnection::send(const ControlMessage& message) {
  if (is_open()) {
    unsent_ += to_bytes(message);
    flush();
  }
}

void ControlConnection::flush() {
  if (unsent_.empty()) {
    return;
  }
  const ssize_t count = ::send(socket_.fd(), unsent_.data(), unsent_.size(), MSG_NOSIGNAL);
  if (count >= 0) {
    unsent_.erase(0, static_cast<std::size_t>(count));
  } else if (errno != EAGAIN && errno != EINTR) {
    unsent_.clear();
  }
}

std::optional<ControlMessage> ControlConnection::receive() {
  flush();
  while (is_open()) {
    std::string_view rest = received_;
    if (std::optional<ControlMessage> message = parse_control_message(rest)) {
      received_.erase(0, received_.size() - rest.size());
      return message;
    }
    std::array<char, 64 << 10> buffer;
    const ssize_t count = ::recv(socket_.fd(), buffer.data(), buffer.size(), 0);
    if (count > 0) {
      received_.append(buffer.data(), static_cast<std::size_t>(count));
    } else if (count < 0 && (errno == EAGAIN || errno == EINTR)) {
      break;
    } else {
      close();
    }
  }
  return std::nullopt;
}

}  // namespace millrace
