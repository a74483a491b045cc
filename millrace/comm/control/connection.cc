#include "millrace/comm/control/connection.h"

#include <sys/socket.h>

#include <array>
#include <cerrno>
#include <string_view>

namespace millrace {

ControlConnection::ControlConnection(TcpSocket socket, TlsSession::Role role,
                                     const std::string& secret)
    : socket_(std::move(socket)) {
  if (is_open()) {
    tls_.emplace(role, secret);
    flush();
  }
}

pollfd ControlConnection::descriptor() const {
  return {socket_.fd(), static_cast<short>(unsent_.empty() ? POLLIN : POLLIN | POLLOUT), 0};
}

void ControlConnection::send(const ControlMessage& message) {
  if (is_open()) {
    unsealed_ += to_bytes(message);
    flush();
  }
}

void ControlConnection::flush() {
  if (!tls_) {
    return;
  }
  if (is_established_) {
    tls_->write(std::exchange(unsealed_, {}));
  }
  unsent_ += tls_->take_output();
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

void ControlConnection::decrypt(std::string_view records) {
  try {
    tls_->set_input(records);
    is_established_ = is_established_ || tls_->shake_hands();
    std::array<char, 16 << 10> plain;
    for (std::size_t count = plain.size(); is_established_ && count == plain.size();) {
      count = tls_->read(plain);
      received_.append(plain.data(), count);
    }
  } catch (const TlsError&) {
    // An alert tells the other end the cause. OpenSSL makes none for bytes that look unlike TLS.
    constexpr std::string_view kBadRecordAlert("\x15\x03\x03\x00\x02\x02\x14", 7);
    if (std::exchange(is_established_, false) && tls_->output_bytes() == 0) {
      unsent_ += kBadRecordAlert;
    }
    flush();
    close();
    throw;
  }
  flush();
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
      decrypt({buffer.data(), static_cast<std::size_t>(count)});
    } else if (count < 0 && (errno == EAGAIN || errno == EINTR)) {
      break;
    } else {
      close();
    }
  }
  return std::nullopt;
}

}  // namespace millrace
