#include "millrace/comm/c10d/gloo_port.h"

#include <gloo/transport/tcp/device.h>
#include <netinet/in.h>

#include <exception>
#include <memory>

namespace millrace {
namespace {

in_port_t& port_of(gloo::transport::tcp::attr& attributes) {
  sockaddr_storage& address = attributes.ai_addr;
  const bool is_ipv4 = address.ss_family == AF_INET;
  MILLRACE_CHECK(address.ss_family == attributes.ai_family &&
                     attributes.ai_addrlen ==
                         static_cast<int>(is_ipv4 ? sizeof(sockaddr_in) : sizeof(sockaddr_in6)),
                 "this PyTorch's Gloo does not match gloo_declarations");
  return is_ipv4 ? reinterpret_cast<sockaddr_in&>(address).sin_port
                 : reinterpret_cast<sockaddr_in6&>(address).sin6_port;
}

}  // namespace

// Gloo's constructor cannot take the port, because it compares the whole socket address with those
// of the interfaces.
void move_to_port(const GlooDevice& device, const PortRange& range) {
  auto& members = *reinterpret_cast<gloo::transport::tcp::DeviceLayout*>(device.get());
  port_of(members.attributes);  // checks the layout before anything is copied
  gloo::transport::tcp::attr attributes = members.attributes;
  attributes.bound_fd = -1;
  for (const int candidate : range.candidates()) {
    port_of(attributes) = htons(static_cast<uint16_t>(candidate));
    try {
      // Not make_shared: libtorch exports that instantiation, for the class's real size.
      members.listener = std::make_unique<gloo::transport::tcp::Listener>(members.loop, attributes);
      return;
    } catch (const std::exception&) {
      continue;  // the port is in use
    }
  }
  throw range.exhausted();
}

}  // namespace millrace
