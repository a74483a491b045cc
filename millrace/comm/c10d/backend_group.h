// BackendGroup: the one caller of c10d::Backend's collectives and grouped sends and receives, for
// Gloo and NCCL alike. It adds the world's deadline, aborts and counters.
//
// One thread at a time starts operations and waits for them. check() and abort() suit any thread.
#pragma once

#include <ATen/core/Tensor.h>

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "millrace/comm/backend.h"
#include "millrace/comm/counters.h"
#include "millrace/comm/transport/abort_flag.h"
#include "millrace/comm/transport/activity.h"

namespace millrace {

// Tensors are contiguous, not empty, and on the backend's device.
struct BackendCall {
  enum class Kind : uint8_t { kAllReduce, kBroadcast, kAllGather, kReduceScatter };
  Kind kind = Kind::kAllReduce;
  at::Tensor output;
  at::Tensor input;  // of an all-reduce or a broadcast: the output
  int root = 0;      // of a broadcast

  // What a member sends if the call runs on a ring.
  int64_t sent_bytes(int member, int num_members) const;
};

void count_collective(ProcessCounters& counters, const BackendCall& call, int member,
                      int num_members);

struct BackendMessage {
  int peer = 0;  // a member
  at::Tensor tensor;
};

// Of `process` among `processes`. `name` may be long; the place has its hash.
BackendPlace backend_place(const std::string& name, const std::vector<int>& processes, int process,
                           double timeout_s);
std::string describe_processes(const std::vector<int>& processes);

class BackendGroup {
 public:
  struct Options {
    ConnectBackend connect;
    BackendPlace place;   // with the world's timeout
    std::string members;  // for errors: "processes 0, 1"
    bool on_host = true;
    ActivityMonitor* activity = nullptr;  // if the timeout follows progress; only on the host
  };
  // Waits for an operation, once: on the host, or else with the current stream. It holds the
  // operation's tensors, and must not be called after the group's end.
  using Wait = std::function<void()>;

  // Blocks until all members are connected. This, starts and waits throw kTimeout or kPeerLost, and
  // the group is unusable afterwards.
  BackendGroup(Options options, const AbortFlag& world_abort, ProcessCounters& counters);
  // Aborts what is unfinished. A backend that does not end soon is left to a detached thread.
  ~BackendGroup();

  Wait start(const BackendCall& call);
  // Messages between two members are matched in order.
  Wait start(const std::vector<BackendMessage>& sends, const std::vector<BackendMessage>& receives);

  // Throws if the backend has failed. A device then goes on with undefined results.
  void check() const;
  // Ends the operations in progress, and closes the connections.
  void abort();

 private:
  template <class Launch>
  Wait launch(const Launch& operation);
  template <class Future>
  void await(const Future& future, double timeout_s);
  template <class Body>
  void guarded(const Body& body);
  Error timeout(double timeout_s) const;

  const Options options_;
  const AbortFlag& world_abort_;
  ProcessCounters& counters_;
  std::shared_ptr<c10d::Backend> backend_;
  std::atomic<int> num_unfinished_{0};
  std::atomic<bool> aborted_{false};
};

}  // namespace millrace
