// Lets gloo_port.cc replace the listener of Gloo's TCP device. Unlike the other declarations, these
// must match the layout in libtorch; tests/comm/c10d/gloo_port_test.cc checks that.
#pragma once

#include <sys/socket.h>

#include <array>
#include <cstddef>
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

class Loop;

class Listener {
 public:
  Listener(std::shared_ptr<Loop> loop, const attr& attributes);
  ~Listener();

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
