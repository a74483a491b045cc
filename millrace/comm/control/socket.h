// Non-blocking TCP sockets and this host's addresses, as far as control connections need them.
// Addresses are numeric text.
#pragma once

#include <poll.h>

#include <string>
#include <utility>
#include <vector>

#include "millrace/base/loopback.h"

namespace millrace {

// Owns a descriptor.
class TcpSocket {
 public:
  TcpSocket() = default;
  explicit TcpSocket(int fd) : fd_(fd) {}
  TcpSocket(TcpSocket&& other) noexcept : fd_(std::exchange(other.fd_, -1)) {}
  TcpSocket& operator=(TcpSocket&& other) noexcept {
    std::swap(fd_, other.fd_);
    return *this;
  }
  ~TcpSocket();

  // Listens at `host`, or on all interfaces if that is empty. Port 0: any free one of
  // allowed_ports(). Throws kInvalidArgument.
  static TcpSocket listen(const std::string& host, int port);
  // One attempt at each address of `host`. If all fail the result is not open, and `problem` says
  // why.
  static TcpSocket connect(const std::string& host, int port, double timeout_s,
                           std::string& problem);
  TcpSocket accept() const;  // not open if no connection is waiting

  int fd() const { return fd_; }
  int release() { return std::exchange(fd_, -1); }  // the caller then owns the descriptor
  bool is_open() const { return fd_ >= 0; }
  int local_port() const;
  std::string local_address() const;
  std::string remote_address() const;
  // Since the other host's kernel acknowledged anything. It does so for a stopped process too.
  double unacknowledged_s() const;
  // Keeps the connection while the other host is unreachable for so long, up to a day. By itself
  // the kernel gives up after about 15 minutes.
  void survive_outage(double seconds) const;

 private:
  int fd_ = -1;
};

// poll(); a signal ends it early.
void await_descriptors(std::vector<pollfd>& descriptors, double timeout_s);

// The address of the first interface in a value of GLOO_SOCKET_IFNAME, IPv4 if it has one. Throws
// kInvalidArgument unless every interface in the list is up and has an address.
std::string interface_address(const std::string& names);

// Raises the soft limit on open files towards what a job of this size can use. Throws
// kInvalidArgument if the hard limit does not leave room for the `needed` sockets.
void reserve_sockets(int needed, int num_processes);

}  // namespace millrace
