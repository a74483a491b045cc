// DeviceTransfers: a process's messages and all-reduces over a DeviceBackend.
//
// NCCL's kernels block until their peers run, and any CUDA call may wait for them, so concurrent
// operations can deadlock. All operations therefore pass through one OrderedQueue. Its proposals
// travel as small host messages, and no thread makes a device call before it has passed one on.
//
// A message's header holds its dtype, its shape and the sender's proposal. The receiver's wire
// thread replies with the position, whether or not a rank waits for the message yet.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "millrace/comm/device_backend.h"
#include "millrace/comm/frame.h"
#include "millrace/transport/ordered_queue.h"

namespace millrace {

struct Envelope {
  int from = 0;  // ranks
  int to = 0;
  MessageTag tag;
};

class DeviceTransfers {
 public:
  // The world's own ways for a tensor: over the wire, and into a mailbox of this process.
  struct Routes {
    std::function<void(const Envelope&, const at::Tensor&, Frame::Content)> send;
    std::function<void(const Envelope&, at::Tensor)> deliver;
  };
  // Blocks until all members of a group have called it, and returns the elementwise maximum.
  using GroupMaximum = std::function<std::vector<int64_t>(std::vector<int64_t>)>;

  DeviceTransfers(std::unique_ptr<DeviceBackend> backend, Routes routes,
                  OrderedQueue::Options options, const AbortFlag& abort);

  const std::string& name() const { return name_; }
  bool carries(const at::Tensor& tensor) const;

  // Of a tensor that it carries, to a rank of `process`. Any thread; waits for no peer.
  void send(int process, const Envelope& envelope, const at::Tensor& tensor);
  // Every message from `process`, on the wire's threads. Those of one kind are delivered in the
  // order of sending, whether their tensors took the wire or the backend.
  void take(int process, const Envelope& envelope, Frame::Content content, at::Tensor tensor);

  // Sums a tensor that it carries over `processes`, in place; the values travel as `dtype`. Throws
  // kInvalidArgument on all of them if sizes or dtypes differ, and what OrderedQueue::wait throws.
  void all_reduce_sum(const std::vector<int>& processes, const at::Tensor& tensor,
                      at::ScalarType dtype, const GroupMaximum& maximum);

  // Gives up what is unfinished, and releases the backend.
  void close();

 private:
  struct Incoming {
    Envelope envelope;
    at::Tensor tensor;
    bool complete = false;
  };
  using Line = std::deque<Incoming>;

  std::string describe(const Envelope& envelope) const;
  void take_header(int process, const Envelope& envelope, const std::vector<int64_t>& header);
  void complete(Line& line, Incoming& message, at::Tensor tensor);
  at::Tensor allocate(at::IntArrayRef sizes, at::ScalarType dtype) const;

  std::unique_ptr<DeviceBackend> backend_;  // used by the queue's thread
  const std::string name_;
  const at::Device device_;
  const Routes routes_;
  std::mutex lines_mutex_;
  std::map<std::pair<int, uint8_t>, Line> lines_;  // by process and kind of message
  OrderedQueue queue_;                             // last, so that its thread ends first
};

}  // namespace millrace
