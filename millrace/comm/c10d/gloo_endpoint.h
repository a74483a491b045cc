// A Gloo device that others on the network cannot harm. By itself, Gloo listens at any port, keeps
// every connection that it accepts, and aborts the process at bytes that break its protocol.
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <torch/csrc/distributed/c10d/ProcessGroupGloo.hpp>

#include "millrace/comm/control/socket.h"

namespace millrace {

class GlooEndpoint {
 public:
  using Device = std::shared_ptr<::gloo::transport::Device>;

  // Listens at `address`, at one of allowed_ports(). Throws kInvalidArgument.
  explicit GlooEndpoint(const std::string& address);
  ~GlooEndpoint() { close(); }

  // Runs `connect`, which constructs a process group of `num_members` on the device. Connections
  // that arrive at other times are closed at once. Any thread.
  void connect_group(int num_members, const std::function<void(const Device&)>& connect);

  // Calls `report` with Gloo's error, once, if a connection has carried bytes that break Gloo's
  // protocol. That connection delivers nothing more. At most once, and before close().
  void on_damage(std::function<void(const std::string&)> report);

  // Stops listening and reporting. Groups keep their connections. Idempotent.
  void close();

 private:
  struct Damage {
    std::mutex mutex;
    std::string error;
    std::function<void(const std::string&)> report;
  };

  void catch_loop_errors();
  void serve();
  void pass_to_gloo(TcpSocket& socket);
  void report_damage();

  Device device_;
  TcpSocket listener_;
  const std::shared_ptr<Damage> damage_ = std::make_shared<Damage>();  // Gloo's thread shares it
  std::atomic<int> num_connecting_{0};
  std::atomic<int64_t> num_pairs_{0};  // at most; Gloo numbers them from 0
  std::atomic<bool> closed_{false};
  std::thread thread_;
};

}  // namespace millrace
