#include "millrace/comm/c10d/gloo_port.h"

#include <gtest/gtest.h>

#include <torch/csrc/distributed/c10d/HashStore.hpp>

#include "millrace/comm/control/socket.h"

namespace millrace {
namespace {

TEST(GlooPort, ADeviceListensInItsRangeAndCarriesTensors) {
  TcpSocket holder = TcpSocket::listen("127.0.0.1", 0);
  const PortRange range{holder.local_port(), holder.local_port()};
  const GlooDevice device = make_gloo_device("127.0.0.1");
  EXPECT_THROW(move_to_port(device, range), Error);
  holder = {};
  move_to_port(device, range);
  EXPECT_THROW(TcpSocket::listen("127.0.0.1", range.first), Error);
  const auto store = c10::make_intrusive<c10d::HashStore>();
  std::future<GlooPair> connecting = connect_gloo_pair(make_gloo_device("127.0.0.1"), store, 1);
  const GlooPair own = connect_gloo_pair(device, store, 0).get();
  const GlooPair other = connecting.get();
  std::vector<at::Tensor> sent = {at::arange(3)};
  std::vector<at::Tensor> received = {at::zeros_like(sent[0])};
  const auto receiving = other.incoming->recv(received, 0, 0);
  own.outgoing->send(sent, 1, 0)->wait();
  receiving->wait();
  EXPECT_TRUE(received[0].equal(sent[0]));
}

}  // namespace
}  // namespace millrace
