// Communicator: tensors between ranks, whatever engine carries them. Users (runtime, exchange) see
// only this header; engines live in folders below (inproc/; others join without touching users).
//
// One Communicator object a rank, used from that rank's thread only. Every operation has a
// deadline, a sequence number or tag, and a fingerprint (shape, dtype).
//
// Tensors may be on any device. Calls are ordered with the calling thread's current stream, so
// callers neither synchronize before a send nor protect the memory of what they receive.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/transport/mailbox.h"

namespace millrace {

// Seconds blocked in and bytes moved by one finished operation, for the trace. A point-to-point
// message counts its tensor's bytes; a reduction what reduce-scatter plus all-gather sends for this
// member, 2(r-1) x its share, whichever way the engine takes, so that traces of different engines
// compare.
struct Transfer {
  double wait_s = 0;
  int64_t bytes = 0;

  Transfer& operator+=(const Transfer& other) {
    wait_s += other.wait_s;
    bytes += other.bytes;
    return *this;
  }
};

// A message as receive_any() finds it.
struct Arrived {
  int from = 0;
  MessageTag tag;
  at::Tensor tensor;
};

// The two halves of Communicator::post().
struct PostedSend {
  int to = 0;
  MessageTag tag;
  at::Tensor tensor;
};
struct PostedReceive {
  int from = 0;
  MessageTag tag;
};

// A collective in progress. It holds its tensors, and must not outlive its group.
class PendingCollective {
 public:
  virtual ~PendingCollective() = default;
  // Afterwards the caller may read the result and overwrite the input. With NCCL the current stream
  // waits, and not the host. Call it once. Throws kTimeout or kPeerLost.
  virtual Transfer wait() = 0;
};

// A group's collectives on a c10d backend. They run in the order of their starts, beside the
// caller. A start may block until all members have made it.
//
// Tensors are contiguous, with equal sizes and dtypes on all members; backends do not check this.
// `whole` consists of one shard per member, each of the size and dtype of `own`. `own` may be this
// member's shard of `whole`. Sums are made in an order of the backend's choice.
class BackendCollectives {
 public:
  virtual ~BackendCollectives() = default;
  // If not, device tensors are staged on the host. The same on all members.
  virtual bool has_device_backend() const = 0;
  // Group::all_reduce_sum(). Only on a device backend does it return before the sum is complete.
  virtual std::unique_ptr<PendingCollective> start_all_reduce(const at::Tensor& tensor) = 0;
  virtual std::unique_ptr<PendingCollective> start_all_gather(const at::Tensor& whole,
                                                              const at::Tensor& own) = 0;
  // Sums in the tensors' dtype, and writes only `own`.
  virtual std::unique_ptr<PendingCollective> start_reduce_scatter(const at::Tensor& own,
                                                                  const at::Tensor& whole) = 0;
};

// Ranks that reduce together; made by Communicator::group, in the same order on every member.
class Group {
 public:
  virtual ~Group() = default;
  virtual const std::vector<int>& ranks() const = 0;
  virtual int member() const = 0;  // this rank's index in ranks()

  // Sums a contiguous floating-point tensor over the members, in place. The result is bit for bit
  // the same on all members and for any timing. Within a process, members are added in order.
  // float16 and bfloat16 are summed in float32 and rounded once. NCCL sums in the tensor's dtype,
  // and needs all members on GPUs or all on the host.
  // Blocks at most the engine's timeout. Throws kTimeout, kPeerLost (the group is unusable
  // afterwards, the values of `tensor` undefined); kInvalidArgument on unlike shapes or dtypes and
  // on what cannot be summed: on all members, before any element changed. A backend's own
  // all-reduce need not notice unlike tensors.
  virtual Transfer all_reduce_sum(at::Tensor& tensor) = 0;
  // A contiguous tensor of any dtype becomes that of member `root`, bit for bit. All members bring
  // the same shape and dtype. Blocks and throws like all_reduce_sum().
  virtual Transfer broadcast(const at::Tensor& tensor, int root) = 0;
  virtual Transfer barrier() = 0;
  // Null unless each member has its own process and the world uses Sums::kBackend
  // (joined/joined.h). The same on all members; owned by the group.
  virtual BackendCollectives* backend() { return nullptr; }
  // A barrier that returns every member's `tensor` itself, in member order, so that members can
  // work on each other's memory. Adds its wait to `transfer`. Throws what all_reduce_sum() throws,
  // and kInternal unless the group is within one process and its links are not emulated.
  virtual std::vector<at::Tensor> all_gather_views(const at::Tensor& tensor, Transfer& transfer);

 protected:
  void check_broadcast(const at::Tensor& tensor, int root) const;  // throws kInvalidArgument
};

class Communicator {
 public:
  virtual ~Communicator() = default;
  virtual int rank() const = 0;
  virtual int world_size() const = 0;

  // Never waits for the receiver; the tensor is held until taken. An
  // undefined tensor is a valid message (an empty part). The receiver gets the tensor itself where
  // the engine can (no copy): do not write to it afterwards.
  virtual Transfer send(int to, const MessageTag& tag, at::Tensor tensor) = 0;

  // Starts sends and receives as one group, so that none waits for another. receive() of this
  // communicator then takes each tensor. Both ends of a message must post it, and messages from one
  // rank to another are posted in the same order. Under fix_order() it may block until the peers
  // have posted; otherwise it only sends.
  virtual Transfer post(std::vector<PostedSend> sends, const std::vector<PostedReceive>& receives);

  // NCCL's operations block and match by order, so by default the processes negotiate an order for
  // each. `fixed` promises that this is needless: one thread of each rank makes all posts and all
  // collectives on device tensors, in an order that would not deadlock if each of them blocked.
  // send() then stages device tensors on the host. All ranks pass the same value, while no device
  // tensor is in transit. Returns whether the order is fixed, which needs a device backend and
  // Sums::kBackend.
  virtual bool fix_order(bool /*fixed*/) { return false; }

  // Tells the engine that a message will be wanted, so that it can be fetched early. May be
  // skipped.
  virtual void expect(int from, const MessageTag& tag, const Fingerprint& fingerprint) = 0;

  // Blocks until the message is here. `expected` null: any shape; `transfer` null: not wanted.
  // The receiver moves the result: it is on the sender's device within a process, on the host from
  // Gloo and MPI, and on the process's GPU from NCCL. Errors: see Mailboxes::receive.
  virtual at::Tensor receive(int from, const MessageTag& tag, const Fingerprint* expected,
                             Transfer* transfer) = 0;

  // The next message in this rank's box of `lane`, from anybody and with any tag, in the order of
  // arrival. Blocks at most `wait_s` (0: looks only) and says whether there was one; a negative
  // `wait_s` means the engine's deadline, and then kTimeout. Adds to `transfer` when that is given.
  // Throws kPeerLost after an abort. A thread that waits at a lane is the only one that does, and
  // no group receives there: its messages would be taken, too.
  virtual bool receive_any(uint16_t lane, double wait_s, Arrived& arrived, Transfer* transfer) = 0;

  // This rank's communicator for another of its threads, whose groups meet apart from this one's
  // and receive at `lane`. Made on every member of a group that is asked of it.
  virtual std::unique_ptr<Communicator> on_lane(uint16_t lane) = 0;

  // Collective over `ranks` (ascending, must hold this rank): all members call it in the same
  // order, each group once. `stage`: whose replicas meet, so that several stages on the same ranks
  // have groups of their own; kNoStage for other purposes. Throws kInvalidArgument for other ranks.
  // The group must outlive neither this communicator nor its engine's world.
  static constexpr int kNoStage = -1;
  virtual std::unique_ptr<Group> group(const std::vector<int>& ranks, int stage) = 0;
  std::unique_ptr<Group> group(const std::vector<int>& ranks) { return group(ranks, kNoStage); }

  // Ends every wait of every rank with kPeerLost and this cause; the first cause wins. Any thread.
  virtual void abort(const Error& cause) = 0;
};

// Fingerprint of a tensor; of an undefined one, Fingerprint::kNoTensor.
Fingerprint fingerprint_of(const at::Tensor& tensor);

}  // namespace millrace
