#include "millrace/comm/launch/local_socket.h"

#include <fmt/format.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>

#include <array>
#include <cerrno>
#include <cstddef>
#include <cstring>
#include <fstream>
#include <set>

namespace millrace {
namespace {

Descriptor new_local_socket() {
  return Descriptor(::socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
}

// `call` is bind or connect.
bool use_abstract_name(const Descriptor& socket, const std::string& name,
                       int (*call)(int, const sockaddr*, socklen_t)) {
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  const std::size_t size = name.copy(&address.sun_path[1], sizeof(address.sun_path) - 1);
  return call(socket.get(), reinterpret_cast<const sockaddr*>(&address),
              static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + size)) == 0;
}

Descriptor if_from_this_user(Descriptor connection, std::optional<pid_t> process) {
  ucred peer{};
  socklen_t size = sizeof(peer);
  if (::getsockopt(connection.get(), SOL_SOCKET, SO_PEERCRED, &peer, &size) != 0 ||
      (process ? peer.pid != *process : peer.uid != ::geteuid())) {
    connection.close();
  }
  return connection;
}

}  // namespace

Descriptor listen_locally(const std::string& name) {
  Descriptor socket = new_local_socket();
  if (!use_abstract_name(socket, name, &::bind) || ::listen(socket.get(), SOMAXCONN) != 0) {
    throw Error(ErrorCode::kInternal,
                fmt::format("cannot open a Unix socket: {}", std::strerror(errno)));
  }
  return socket;
}

std::vector<std::string> local_sockets(const std::string& prefix) {
  std::set<std::string> names;  // an accepted connection repeats its listener's
  std::ifstream table("/proc/net/unix");
  for (std::string line; std::getline(table, line);) {
    if (const std::size_t at = line.find(" @" + prefix); at != std::string::npos) {
      names.insert(line.substr(at + 2));
    }
  }
  return {names.begin(), names.end()};
}

Descriptor accept_locally(const Descriptor& listener, std::optional<pid_t> peer) {
  return if_from_this_user(
      Descriptor(::accept4(listener.get(), nullptr, nullptr, SOCK_CLOEXEC | SOCK_NONBLOCK)), peer);
}

Descriptor connect_locally(const std::string& name) {
  Descriptor socket = new_local_socket();
  return use_abstract_name(socket, name, &::connect)
             ? if_from_this_user(std::move(socket), std::nullopt)
             : Descriptor();
}

void send_message(const Descriptor& connection, const Value& value, int fd) {
  std::string text = to_json(value, -1);
  iovec bytes = {text.data(), text.size()};
  alignas(cmsghdr) std::array<char, CMSG_SPACE(sizeof(int))> control{};
  msghdr message{};
  message.msg_iov = &bytes;
  message.msg_iovlen = 1;
  if (fd >= 0) {
    message.msg_control = control.data();
    message.msg_controllen = control.size();
    cmsghdr* header = CMSG_FIRSTHDR(&message);
    header->cmsg_level = SOL_SOCKET;
    header->cmsg_type = SCM_RIGHTS;
    header->cmsg_len = CMSG_LEN(sizeof(int));
    std::memcpy(CMSG_DATA(header), &fd, sizeof(int));
  }
  ::sendmsg(connection.get(), &message, MSG_NOSIGNAL);
}

std::optional<Document> receive_message(const Descriptor& connection, double wait_s) {
  pollfd readable = {connection.get(), POLLIN, 0};
  if (!connection.open() || ::poll(&readable, 1, static_cast<int>(wait_s * 1e3)) <= 0) {
    return std::nullopt;
  }
  const ssize_t size = ::recv(connection.get(), nullptr, 0, MSG_PEEK | MSG_TRUNC);
  if (size <= 0) {
    return Document();
  }
  std::string text(static_cast<std::size_t>(size), '\0');
  ::recv(connection.get(), text.data(), text.size(), 0);
  return parse_json(text, "a message of another process");
}

}  // namespace millrace
