// The parts of Gloo's TCP device that gloo_endpoint.cc uses. Unlike the other declarations, these
// must match libtorch; tests/comm/c10d/gloo_endpoint_test.cc checks that.
#pragma once

#include <sys/socket.h>

#include <array>
#include <cstddef>
#include <functional>
#include <memory>
#include <string>

namespace gloo::transport::tcp {

struct attr {  // NOLINT(readability-identifier-naming)
  std::string hostname;
  std::string iface;
  int ai_family;
  int ai_socktype;
  int ai_protocol;
  sockaddr_storage ai_addr;
  int ai_addrlen;
  int bound_fd;  // a socket that a Listener adopts; negative: it binds a new one to ai_addr
};

class Loop {
 public:
  void defer(std::function<void()> function);  // to the loop's thread
  void run();
};

class Socket {
 public:
  explicit Socket(int fd);  // owns it
  ~Socket();

  alignas(std::max_align_t) std::array<std::byte, 256> room_for_members;
};

// For make_shared, whose instantiation for Socket libtorch exports, with the class's real size.
struct SocketHolder {
  explicit SocketHolder(int fd) : socket(fd) {}
  Socket socket;
};

class Listener {
 public:
  Listener(std::shared_ptr<Loop> loop, const attr& attributes);
  ~Listener();
  void shutdown();  // stops accepting
  // NOLINTNEXTLINE(readability-identifier-naming)
  void haveConnection(std::shared_ptr<Socket> socket, long pair);

  alignas(std::max_align_t) std::array<std::byte, 4096> room_for_members;  // far more than needed
};

// The first members of Gloo's tcp::Device.
struct DeviceLayout {
  const void* virtual_table;
  std::weak_ptr<void> self;
  attr attributes;
  bool connects_lazily;
  std::shared_ptr<Loop> loop;
  std::shared_ptr<Listener> listener;
};

}  // namespace gloo::transport::tcp
