// World: all ranks of a run, and those of them that live in this process. Ranks of one process meet
// through `inproc`; where a world spans processes (`joined`), an engine carries the rest. Whoever
// makes a session chooses the world; ranks see only their Communicator.
//
// - comm/control keeps one TLS connection from process 0 to every other, for rendezvous,
//   heartbeats, Gloo's key store and regrouping. It outlives a world. One thread serves these
//   connections. They also carry barriers and failures, and some batches and state
//   (comm/control/control_frames). Most Gloo pairs connect on first use.
// - A backend implements Wire, which carries ordered frames between processes and knows no ranks.
//   comm/joined delivers them to the ranks' mailboxes, so matching, timeouts and aborts work as
//   within one process. A reduction's payload is received directly into its destination if that was
//   posted in advance. comm/joined/delayed_wire adds `link_delay_s` between the two layers.
// - Gloo is libtorch's ProcessGroupGloo. PyTorch ships no Gloo headers, so
//   comm/c10d/gloo_declarations declares the names that its header needs. Linking a second Gloo
//   corrupts the heap, because both copies export the same symbols.
// - Each direction has its own Gloo connection, so that no request waits behind a payload. Between
//   hosts it carries TLS records (comm/sealed_frames), and collectives are Millrace's programs.
//   There the MPI backend sends 60 KB pieces, because a large message's handshake could queue
//   behind the receiver's outgoing data.
// - An all-reduce first sums within each process, in place. One rank per process then runs a
//   collective program or the backend's own all-reduce. The same Reductions object (sim/reductions)
//   selects the algorithm and predicts its time.
// - A group's collectives run on a c10d::Backend, through comm/c10d/backend_group: Gloo for host
//   tensors, and a DeviceBackend (NCCL) for device tensors. comm/joined/device_transfers orders the
//   operations of the latter. Without one, device tensors are staged on the host.
// - `comm` accepts tensors on any device. A receiver's stream waits for the sender's, and the
//   receiver moves the tensor to its own device.
// - A failing process sends its error as its last frame. A connection that closes without one means
//   a lost process. Wires have no timeouts of their own, because Gloo closes all connections
//   when one expires.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/communicator.h"
#include "millrace/comm/counters.h"
#include "millrace/comm/transport/activity.h"

namespace millrace {

// A thread of a rank of this process that waits for a message of a certain rank.
struct RankWait {
  int rank = 0;
  int from = 0;
  MessageTag tag;
  double waited_s = 0;
  double last_heard_s = -1;  // since anything came from that rank's process; negative: its own
};

// What every world offers its ranks. Outlives its communicators and their groups.
class World {
 public:
  virtual ~World() = default;
  virtual int num_ranks() const = 0;
  virtual const std::vector<int>& local_ranks() const = 0;  // hosted by this process, ascending
  virtual int process() const = 0;                          // this one's number
  virtual int num_processes() const = 0;
  virtual int process_of(int rank) const = 0;
  virtual std::string engine() const = 0;  // "inproc"; or what carries messages between processes
  // A rank's number among those with its host's name. All processes give the same answer.
  virtual int place_on_host(int rank) const = 0;
  // A local rank uses the GPU of this number, modulo the visible ones: the launcher's local process
  // index x ranks per process + the rank's number in its process. Without that index it is
  // place_on_host(), which cannot tell that containers share a host.
  virtual int device_place(int rank) const { return place_on_host(rank); }

  virtual std::unique_ptr<Communicator> communicator(int rank) = 0;  // a local one; any thread
  // Ends every wait of every rank, in all processes. Any thread; the first cause wins.
  virtual void abort(const Error& cause) = 0;
  virtual std::optional<Error> first_cause() const = 0;  // what the first abort() was given

  // Between processes, from each process's main thread, in the same order everywhere. These three
  // carry the bytes of world_collectives.h, which other code calls instead.
  //
  // Everybody's text, by process. Blocks until all have called, at most `timeout_s`: kTimeout names
  // who is missing. What is gathered this way is small; tensors go between ranks.
  virtual std::vector<std::string> exchange(const std::string& own, double timeout_s) = 0;
  // The same, but only process 0 receives the texts, which may be large. The others get none.
  virtual std::vector<std::string> gather(const std::string& own, double timeout_s) {
    std::vector<std::string> all = exchange(own, timeout_s);
    return leads() ? all : std::vector<std::string>();
  }
  // Process 0's text, in every process.
  virtual std::string broadcast(const std::string& text, double timeout_s) {
    return exchange(leads() ? text : "", timeout_s).front();
  }

  // Group::broadcast() from process `root` to all, of a host tensor, while the ranks are idle. It
  // has the ranks' timeout, so let a barrier precede it.
  virtual void broadcast_tensor(const at::Tensor& /*tensor*/, int /*root*/) {}

  // At any time, from any thread: a note that the other process's listener gets, in the order of
  // sending. Notes that come before a listener is set wait for it. The listener is called on
  // threads of the engine (for a note to oneself: the caller's), must be thread-safe and must not
  // block; an empty one stops listening.
  using Listener = std::function<void(int from_process, const std::string& text)>;
  virtual void tell(int process, const std::string& text) = 0;
  virtual void listen(Listener listener) = 0;

  // Who waits at this moment, in receive() or a collective, but not in receive_any(). Any thread.
  virtual std::vector<RankWait> waits() const = 0;

  // Null unless the world's timeout follows progress. Threads that run ranks hold a WorkScope of
  // it.
  virtual ActivityMonitor* activity() const { return nullptr; }

  bool spans_processes() const { return num_processes() > 1; }
  // The first process prints, measures and writes files.
  bool leads() const { return process() == 0; }

  ProcessCounters& counters() { return counters_; }

 private:
  ProcessCounters counters_;
};

}  // namespace millrace
