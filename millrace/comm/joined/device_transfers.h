// DeviceTransfers: a process's messages and collectives over a DeviceBackend. One communicator of
// all processes carries the messages. Collectives have one for each set of processes.
//
// NCCL's kernels block until their peers run, and any CUDA call may wait for them, so all processes
// must launch their operations in a common order. The host never waits for one to finish.
//
// - Under Communicator::fix_order(), the callers' own order is that order.
// - Otherwise all operations pass through an OrderedQueue. Its proposals travel as small host
//   messages, and no thread makes a device call before it has passed one on. A message's header
//   holds the sender's proposal. The receiver's wire thread replies with the position, whether or
//   not a rank waits for the message yet.
//
// A thread watches the communicators, and aborts them with the world. This ends a rank's wait for
// its device.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Stream.h>

#include <atomic>
#include <cstdint>
#include <deque>
#include <functional>
#include <future>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "millrace/comm/c10d/backend_group.h"
#include "millrace/comm/communicator.h"
#include "millrace/comm/frame.h"
#include "millrace/comm/transport/ordered_queue.h"
#include "millrace/model/device/streams.h"

namespace millrace {

struct Envelope {
  int from = 0;  // ranks
  int to = 0;
  MessageTag tag;
};

// Each process has one rank, of its own number.
class DeviceTransfers {
 public:
  // The world's own ways for a tensor: over the wire, and into a mailbox of this process.
  struct Routes {
    std::function<void(const Envelope&, const at::Tensor&, Frame::Content)> send;
    std::function<void(const Envelope&, at::Tensor)> deliver;
  };
  // Blocks until all members of a group have called it, and returns the elementwise maximum.
  using GroupMaximum = std::function<std::vector<int64_t>(std::vector<int64_t>)>;

  // The timeout of `options` is also that of connecting, which an operation may do first.
  DeviceTransfers(DeviceBackend backend, Routes routes, OrderedQueue::Options options,
                  double operation_timeout_s, const AbortFlag& abort, ProcessCounters& counters);
  ~DeviceTransfers();

  // In all processes, before anything is sent. Throws what BackendGroup throws.
  void connect();

  const std::string& name() const { return backend_.name; }
  at::Device device() const { return backend_.device; }
  bool carries(const at::Tensor& tensor) const;
  void fix_order(bool fixed) { fixed_ = fixed; }
  bool has_fixed_order() const { return fixed_; }

  // In negotiated order, of a tensor that it carries. Any thread; waits for no peer.
  void send(const Envelope& envelope, const at::Tensor& tensor);
  // Every message from another process, on the wire's threads. Those of one kind are delivered in
  // the order of sending, whether their tensors took the wire or the backend.
  void take(const Envelope& envelope, Frame::Content content, at::Tensor tensor);
  // Communicator::post() in fixed order. `host` carries the headers and the other tensors.
  Transfer post(Communicator& host, const std::vector<PostedSend>& sends,
                const std::vector<PostedReceive>& receives);

  // A collective over `processes` (ascending). In negotiated order it blocks until all have called
  // it, and throws kInvalidArgument on all of them if their calls differ.
  BackendGroup::Wait start(const std::vector<int>& processes, const BackendCall& call,
                           const GroupMaximum& maximum);

  // Throws if a communicator has failed, so that results on the device are undefined.
  void check();
  // Gives up what is unfinished, and ends the threads. Idempotent.
  void close();

 private:
  struct Incoming {
    Envelope envelope;
    at::Tensor tensor;
    bool complete = false;
  };
  using Line = std::deque<Incoming>;

  std::string describe(const Envelope& envelope) const;
  void take_header(const Envelope& envelope, const std::vector<int64_t>& header);
  void complete(Line& line, Incoming& message, at::Tensor tensor);
  at::Tensor allocate(std::span<const int64_t> layout) const;
  void transfer(const DeviceEvent& ready, const std::vector<BackendMessage>& sends,
                const std::vector<BackendMessage>& receives);
  BackendGroup& group_of(const std::vector<int>& processes);
  std::vector<BackendGroup*> groups();
  void watch(const std::future<void>& closing);

  const DeviceBackend backend_;
  const Routes routes_;
  const OrderedQueue::Options options_;
  const double operation_timeout_s_;
  const AbortFlag& abort_;
  ProcessCounters& counters_;
  const c10::Stream stream_;  // of messages, so that they run beside the rank's work
  std::atomic<bool> fixed_{false};
  std::vector<int> all_processes_;
  std::mutex connect_mutex_;  // taken before groups_mutex_
  std::mutex groups_mutex_;
  std::map<std::vector<int>, std::unique_ptr<BackendGroup>> groups_;  // by processes
  std::mutex lines_mutex_;
  std::map<std::pair<int, uint8_t>, Line> lines_;  // by process and kind of message
  OrderedQueue queue_;
  std::promise<void> closing_;
  std::thread watcher_;
};

}  // namespace millrace
