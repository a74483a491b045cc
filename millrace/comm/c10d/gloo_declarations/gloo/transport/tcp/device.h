// Lets gloo_port.cc construct Gloo's TCP device. Unlike the other declarations, these must match
// the layout in libtorch; tests/comm/c10d/gloo_port_test.cc checks that.
#pragma once

#include <sys/socket.h>

#include <array>
#include <cstddef>
#include <memory>
#include <string>

// NOLINTBEGIN(readability-identifier-naming)
namespace gloo::transport::tcp {

struct attr {
  std::string hostname;
  std::string iface;
  int ai_family = AF_UNSPEC;
  int ai_socktype = 0;
  int ai_protocol = 0;
  sockaddr_storage ai_addr{};
  int ai_addrlen = 0;
  std::array<std::byte, 256> room_for_new_members{};
};

// Resolves `hostname` into the `ai_` members.
attr CreateDeviceAttr(const attr& wanted);

class Device : public std::enable_shared_from_this<Device> {
 public:
  Device(const attr& attributes, bool connects_lazily);
  virtual ~Device();

  std::array<std::byte, 4096> room_for_members;  // PyTorch 2.16 needs 328 bytes
};

}  // namespace gloo::transport::tcp
// NOLINTEND(readability-identifier-naming)
