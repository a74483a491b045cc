#include "millrace/comm/control/socket.h"

#include <arpa/inet.h>
#include <fmt/format.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cmath>
#include <cstring>
#include <filesystem>
#include <iterator>
#include <map>
#include <memory>
#include <optional>
#include <string_view>
#include <system_error>

#include "millrace/base/clock.h"
#include "millrace/base/error.h"
#include "millrace/base/port_range.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

using AddressList = std::unique_ptr<addrinfo, decltype(&::freeaddrinfo)>;

// Null if the name does not resolve.
AddressList resolve_host(const std::string& host, int port) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* found = nullptr;
  const int status = ::getaddrinfo(host.c_str(), std::to_string(port).c_str(), &hints, &found);
  return {status == 0 ? found : nullptr, &::freeaddrinfo};
}

TcpSocket new_socket(int family) {
  return TcpSocket(::socket(family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
}

void set_socket_option(const TcpSocket& socket, int level, int name, int value) {
  ::setsockopt(socket.fd(), level, name, &value, sizeof(value));
}

struct Endpoint {
  std::string address;
  int port = 0;
  bool operator==(const Endpoint&) const = default;
};

Endpoint to_endpoint(const sockaddr* address) {
  constexpr std::string_view kMappedIpv4 = "::ffff:";
  std::array<char, NI_MAXHOST> host{};
  std::array<char, NI_MAXSERV> port{};
  const socklen_t size = address->sa_family == AF_INET ? sizeof(sockaddr_in) : sizeof(sockaddr_in6);
  if (::getnameinfo(address, size, host.data(), host.size(), port.data(), port.size(),
                    NI_NUMERICHOST | NI_NUMERICSERV) != 0) {
    return {};
  }
  const std::string text = host.data();
  return {text.starts_with(kMappedIpv4) ? text.substr(kMappedIpv4.size()) : text,
          std::stoi(port.data())};
}

// `get`: getsockname or getpeername.
Endpoint endpoint_of(int fd, int (*get)(int, sockaddr*, socklen_t*)) {
  sockaddr_storage storage{};
  socklen_t size = sizeof(storage);
  auto* address = reinterpret_cast<sockaddr*>(&storage);
  return get(fd, address, &size) == 0 ? to_endpoint(address) : Endpoint();
}

// 0, or an errno.
int connect_socket(const TcpSocket& socket, const addrinfo& address, double timeout_s) {
  if (::connect(socket.fd(), address.ai_addr, address.ai_addrlen) != 0 && errno != EINPROGRESS) {
    return errno;
  }
  const double deadline_s = monotonic_s() + timeout_s;
  std::vector<pollfd> descriptors = {{socket.fd(), POLLOUT, 0}};
  while (descriptors[0].revents == 0) {
    if (monotonic_s() > deadline_s) {
      return ETIMEDOUT;
    }
    await_descriptors(descriptors, deadline_s - monotonic_s());
  }
  int error = 0;
  socklen_t size = sizeof(error);
  ::getsockopt(socket.fd(), SOL_SOCKET, SO_ERROR, &error, &size);
  // TCP connects a socket to itself if it happens to get the port at which nobody listens yet.
  const bool to_itself =
      endpoint_of(socket.fd(), &::getsockname) == endpoint_of(socket.fd(), &::getpeername);
  return error == 0 && to_itself ? ECONNREFUSED : error;
}

// Not open if the port is in use.
TcpSocket listen_if_free(const std::string& host, int port) {
  const std::vector<std::string> hosts =
      host.empty() ? std::vector<std::string>{"::", "0.0.0.0"} : std::vector<std::string>{host};
  int error = EADDRNOTAVAIL;
  for (const std::string& name : hosts) {
    const AddressList addresses = resolve_host(name, port);
    for (const addrinfo* each = addresses.get(); each != nullptr; each = each->ai_next) {
      TcpSocket socket = new_socket(each->ai_family);
      set_socket_option(socket, SOL_SOCKET, SO_REUSEADDR, 1);
      if (each->ai_family == AF_INET6) {
        set_socket_option(socket, IPPROTO_IPV6, IPV6_V6ONLY, 0);
      }
      if (::bind(socket.fd(), each->ai_addr, each->ai_addrlen) == 0 &&
          ::listen(socket.fd(), SOMAXCONN) == 0) {
        return socket;
      }
      error = errno;
      if (error == EADDRINUSE) {
        return {};
      }
    }
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("process 0 cannot listen on port {} of {}: {}; check MASTER_ADDR and "
                          "MASTER_PORT",
                          port, host.empty() ? "this host" : host, std::strerror(error)));
}

// By name, for the interfaces that are up.
std::map<std::string, std::string> interface_addresses() {
  std::map<std::string, std::string> addresses;
  ifaddrs* first = nullptr;
  if (::getifaddrs(&first) != 0) {
    return addresses;
  }
  const std::unique_ptr<ifaddrs, decltype(&::freeifaddrs)> owner(first, &::freeifaddrs);
  for (const int family : {AF_INET, AF_INET6}) {
    for (const ifaddrs* each = first; each != nullptr; each = each->ifa_next) {
      if (each->ifa_addr == nullptr || each->ifa_addr->sa_family != family ||
          (each->ifa_flags & IFF_UP) == 0) {
        continue;
      }
      const std::string address = to_endpoint(each->ifa_addr).address;
      if (!address.starts_with("fe80:")) {  // link-local: of no use to another host
        addresses.try_emplace(each->ifa_name, address);
      }
    }
  }
  return addresses;
}

}  // namespace

TcpSocket::~TcpSocket() {
  if (is_open()) {
    ::shutdown(fd_, SHUT_RDWR);  // a forked data loader may hold a copy of the descriptor
    ::close(fd_);
  }
}

TcpSocket TcpSocket::listen(const std::string& host, int port) {
  const std::optional<PortRange> range = port == 0 ? allowed_ports() : std::nullopt;
  for (const int candidate : range ? range->candidates() : std::vector<int>{port}) {
    if (TcpSocket socket = listen_if_free(host, candidate); socket.is_open()) {
      return socket;
    }
  }
  if (range) {
    throw range->exhausted();
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("port {} of this host is in use, perhaps by another job; set "
                          "MASTER_PORT to a free port, or let Millrace choose one",
                          port));
}

TcpSocket TcpSocket::connect(const std::string& host, int port, double timeout_s,
                             std::string& problem) {
  const AddressList addresses = resolve_host(host, port);
  if (addresses == nullptr) {
    problem = "the name does not resolve here";
  }
  for (const addrinfo* each = addresses.get(); each != nullptr; each = each->ai_next) {
    TcpSocket socket = new_socket(each->ai_family);
    // Otherwise a socket that connected to itself would keep process 0 from its port.
    set_socket_option(socket, SOL_SOCKET, SO_REUSEADDR, 1);
    const int error = connect_socket(socket, *each, timeout_s);
    if (error == 0) {
      set_socket_option(socket, IPPROTO_TCP, TCP_NODELAY, 1);
      return socket;
    }
    problem = std::strerror(error);
  }
  return {};
}

TcpSocket TcpSocket::accept() const {
  TcpSocket socket(::accept4(fd_, nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
  if (socket.is_open()) {
    set_socket_option(socket, IPPROTO_TCP, TCP_NODELAY, 1);
  }
  return socket;
}

int TcpSocket::local_port() const { return endpoint_of(fd_, &::getsockname).port; }
std::string TcpSocket::local_address() const { return endpoint_of(fd_, &::getsockname).address; }
std::string TcpSocket::remote_address() const { return endpoint_of(fd_, &::getpeername).address; }

double TcpSocket::unacknowledged_s() const {
  tcp_info info{};
  socklen_t size = sizeof(info);
  ::getsockopt(fd_, IPPROTO_TCP, TCP_INFO, &info, &size);
  return info.tcpi_last_ack_recv / 1e3;
}

void TcpSocket::survive_outage(double seconds) const {
  constexpr double kKernelLimitS = 15 * 60;
  constexpr double kDayS = 24 * 3600;
  constexpr double kLongestRetryS = 120;
  const double limit_s = std::min(seconds + kLongestRetryS, kDayS);
  const int limit_ms = limit_s > kKernelLimitS ? static_cast<int>(limit_s * 1e3) : 0;
  set_socket_option(*this, IPPROTO_TCP, TCP_USER_TIMEOUT, limit_ms);
}

void await_descriptors(std::vector<pollfd>& descriptors, double timeout_s) {
  const auto timeout_ms = static_cast<int>(std::ceil(std::clamp(timeout_s, 0.0, 60.0) * 1e3));
  ::poll(descriptors.data(), descriptors.size(), timeout_ms);
}

std::string interface_address(const std::string& names) {
  const std::map<std::string, std::string> addresses = interface_addresses();
  const std::vector<std::string> wanted = split(names, ',');
  const auto unknown = std::ranges::find_if(
      wanted, [&](const std::string& name) { return !addresses.contains(name); });
  if (!wanted.empty() && unknown == wanted.end()) {
    return addresses.at(wanted.front());
  }
  std::vector<std::string> known;
  for (const auto& [name, address] : addresses) {
    known.push_back(name);
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("expected a network interface of this host that is up and has an "
                          "address ({}), found {}; correct or unset the variable",
                          join(known, ", "), in_quotes(wanted.empty() ? names : *unknown)))
      .at_key("GLOO_SOCKET_IFNAME");
}

void reserve_sockets(int needed, int num_processes) {
  constexpr rlim_t kOtherFiles = 16;
  constexpr rlim_t kMostPerProcess = 8;  // with a few groups for the native all-reduce
  std::error_code ignored;
  const auto open = static_cast<rlim_t>(
      std::distance(std::filesystem::directory_iterator("/proc/self/fd", ignored), {}));
  const rlim_t least = open + kOtherFiles + static_cast<rlim_t>(needed);
  rlimit limit{};
  if (::getrlimit(RLIMIT_NOFILE, &limit) != 0) {
    return;
  }
  if (limit.rlim_max < least) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("a job of {} processes needs {} open files in this process, but the "
                            "limit is {}; raise it (ulimit -n), or use fewer processes",
                            num_processes, least, limit.rlim_max));
  }
  const rlim_t ample = least + kMostPerProcess * static_cast<rlim_t>(num_processes);
  if (limit.rlim_cur < ample) {
    limit.rlim_cur = std::min(ample, limit.rlim_max);
    ::setrlimit(RLIMIT_NOFILE, &limit);
  }
}

}  // namespace millrace
