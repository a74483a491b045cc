#include "millrace/comm/c10d/gloo_endpoint.h"

#include <c10/util/ScopeExit.h>
#include <fmt/format.h>
#include <gtest/gtest.h>
#include <sys/socket.h>

#include <cstdlib>
#include <torch/csrc/distributed/c10d/HashStore.hpp>

#include "millrace/base/port_range.h"
#include "millrace/comm/c10d/gloo_group.h"

namespace millrace {
namespace {

GlooDevice endpoint_at(int port) {
  ::setenv(kPortsVariable, fmt::format("{0}-{0}", port).c_str(), 1);
  const auto reset = c10::make_scope_exit([] { ::unsetenv(kPortsVariable); });
  return std::make_shared<GlooEndpoint>("127.0.0.1");
}

void expect_to_carry_a_tensor(const GlooDevice& device) {
  const auto store = c10::make_intrusive<c10d::HashStore>();
  std::future<GlooPair> connecting =
      connect_gloo_pair(std::make_shared<GlooEndpoint>("127.0.0.1"), store, 1);
  const GlooPair own = connect_gloo_pair(device, store, 0).get();
  const GlooPair other = connecting.get();
  std::vector<at::Tensor> sent = {at::arange(3)};
  std::vector<at::Tensor> received = {at::zeros_like(sent[0])};
  const auto receiving = other.incoming->recv(received, 0, 0);
  own.outgoing->send(sent, 1, 0)->wait();
  receiving->wait();
  EXPECT_TRUE(received[0].equal(sent[0]));
}

TEST(GlooEndpoint, ListensInItsRangeAndCarriesTensors) {
  TcpSocket holder = TcpSocket::listen("127.0.0.1", 0);
  const int port = holder.local_port();
  EXPECT_THROW(endpoint_at(port), Error);
  holder = {};
  const GlooDevice device = endpoint_at(port);
  EXPECT_THROW(TcpSocket::listen("127.0.0.1", port), Error);
  expect_to_carry_a_tensor(device);
}

TEST(GlooEndpoint, ClosesTheConnectionsOfStrangers) {
  const int port = TcpSocket::listen("127.0.0.1", 0).local_port();
  const GlooDevice device = endpoint_at(port);
  for (const std::string& greeting :
       {std::string(), std::string(8, '\0'), std::string("GET /\r\n\r\n")}) {
    std::string problem;
    const TcpSocket stranger = TcpSocket::connect("127.0.0.1", port, 60, problem);
    ASSERT_TRUE(stranger.is_open()) << problem;
    ::send(stranger.fd(), greeting.data(), greeting.size(), MSG_NOSIGNAL);
    std::vector<pollfd> descriptors = {{stranger.fd(), POLLRDHUP, 0}};
    await_descriptors(descriptors, 60);
    EXPECT_NE(descriptors[0].revents, 0);
  }
  expect_to_carry_a_tensor(device);
}

}  // namespace
}  // namespace millrace
