#include "millrace/comm/c10d/gloo_port.h"

#include <gloo/transport/tcp/device.h>
#include <netinet/in.h>

#include <exception>
#include <memory>

namespace millrace {
namespace {

using TcpDevice = gloo::transport::tcp::Device;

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

GlooDevice make_gloo_device_in(const std::string& address, const PortRange& range) {
  gloo::transport::tcp::attr wanted;
  wanted.hostname = address;
  gloo::transport::tcp::attr attributes = gloo::transport::tcp::CreateDeviceAttr(wanted);
  in_port_t& port = port_of(attributes);
  for (const int candidate : range.candidates()) {
    port = htons(static_cast<uint16_t>(candidate));
    try {
      // Not make_shared: libtorch exports that instantiation, for the class's real size.
      const std::shared_ptr<TcpDevice> device(std::make_unique<TcpDevice>(attributes, false));
      // The interface is the first base class.
      return std::reinterpret_pointer_cast<gloo::transport::Device>(device);
    } catch (const std::exception&) {
      continue;  // the port is in use
    }
  }
  throw range.exhausted();
}

}  // namespace millrace
