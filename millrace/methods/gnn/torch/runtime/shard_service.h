// ShardService: carries the queries of a GraphStore between processes. One thread answers the
// others' queries from this process's shard, and hands their replies to the threads that asked.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/methods/gnn/sampling/graph_store.h"

namespace millrace {

class ShardService {
 public:
  // Collective. The world is used until stop().
  ShardService(World& world, std::shared_ptr<gnn::GraphShard> shard, double timeout_s);
  ShardService(const ShardService&) = delete;
  ShardService& operator=(const ShardService&) = delete;
  ~ShardService() { stop(); }

  // All processes work on their queries at once. Thread-safe. Throws Error: kTimeout, which names
  // the process, or kPeerLost after an abort of the world or stop().
  gnn::ShardReplies ask(const gnn::ShardQueries& queries);
  // Ends this process's waits, and answers nobody any more. It does not wait for other processes.
  void stop();

  int64_t bytes_sent() const { return bytes_sent_; }  // in queries and replies

 private:
  enum class Message { kQuery, kReply };

  void send(int process, Message message, int64_t call, const std::string& bytes);
  at::Tensor await_reply(int process, int64_t call);
  void serve();
  void take(const Arrived& arrived);
  void fail(const Error& cause);

  World& world_;
  const int process_;
  const std::shared_ptr<gnn::GraphShard> shard_;
  const double timeout_s_;
  const int32_t number_;  // of this service; equal in all processes
  std::unique_ptr<Communicator> receiver_;
  std::atomic<int64_t> num_calls_ = 0;
  std::atomic<int64_t> bytes_sent_ = 0;
  std::atomic<bool> stopped_ = false;

  std::mutex mutex_;
  std::condition_variable changed_;
  std::unique_ptr<Communicator> sender_;
  std::map<std::pair<int, int64_t>, at::Tensor> replies_;  // by process and call
  std::optional<Error> failure_;
  std::thread server_;
};

// The processes that this one reaches without a network link, itself included: those with its host
// name and network namespace. Ascending. Collective.
std::vector<int> processes_of_own_host(World& world);

}  // namespace millrace
