// Wire: tensors between the processes of a world, carried by an engine that exists (c10d's Gloo, an
// MPI). An engine is one implementation of this; `joined` builds ranks, deadlines and reductions on
// it. Between two processes, notes and failures arrive in the order they were sent, and so do the
// messages of one kind.
//
// Process 0 and every other process exchange heartbeats and notice each other's loss. Other pairs
// may be connected only on demand, so process 0 passes failures on.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/backend.h"
#include "millrace/comm/frame.h"
#include "millrace/comm/transport/deadline.h"

namespace millrace {

struct ReceivedFrame {
  Frame frame;
  at::Tensor payload;  // undefined if it is inlined
};

// Who gets what arrives. Called on threads of the wire, possibly on several at once.
class WireListener {
 public:
  virtual ~WireListener() = default;
  // Where the payload of a frame that has one shall be received: contiguous, on the CPU, of exactly
  // frame.bytes. Not called for inlined payloads.
  virtual at::Tensor landing(const Frame& frame) = 0;
  // A frame is here whole. `payload`: what landing() gave; undefined for inlined ones.
  virtual void on_frame(int from_process, const Frame& frame, at::Tensor payload) = 0;
  // The other process ended without a bye, or its connection broke.
  virtual void on_lost(int process, const std::string& why) = 0;
  // The other process has not answered in time. `what` continues a sentence that names it.
  virtual void on_silent(int process, const std::string& what) { on_lost(process, what); }
  // `process`, which is this one, has received bytes that no process of the world has sent.
  virtual void on_damaged(int process, const std::string& why) { on_lost(process, why); }
};

// The all-reduce of an engine that is no c10d backend, over some processes.
class NativeReduction {
 public:
  virtual ~NativeReduction() = default;
  // Sums a contiguous float32 or float64 host tensor in place. Throws kTimeout or kPeerLost.
  virtual void all_reduce_sum(at::Tensor& tensor, Deadline& deadline) = 0;
};

class Wire {
 public:
  virtual ~Wire() = default;
  virtual std::string engine() const = 0;  // "gloo", "mpi"
  virtual int process() const = 0;
  virtual int num_processes() const = 0;
  virtual std::string host_of(int process) const = 0;

  // Frames are delivered from here on. Once; `listener` outlives the wire or its close().
  virtual void start(WireListener& listener) = 0;

  // Queues a frame and its payload (contiguous, CPU; not defined when inlined); never blocks; any
  // thread. The payload is held, and must not change, until it has left: sent(). Returns the number
  // of the frame for wait_sent(), which serves messages between the ranks of a plan; close() gives
  // the other frames time to leave.
  virtual uint64_t send(int process, const Frame& frame, at::Tensor payload) = 0;
  // The payload of the next frame of this slot (> 0, of one frame at a time) from `process` is to
  // be received into `part`: an engine that must ask for a payload before it is sent can then ask
  // now. Any thread. `part` is received into only when landing() gives it, too, or gives nothing
  // better.
  virtual void expect(int /*process*/, uint32_t /*slot*/, const at::Tensor& /*part*/) {}
  // The frame of the slot is through: nothing is expected there any more.
  virtual void forget(int /*process*/, uint32_t /*slot*/) {}
  // Blocks until the frame of that number and all before it have left this process's memory, at
  // most `timeout_s`; false on timeout or when the other process is lost.
  virtual bool wait_sent(int process, uint64_t number, double timeout_s) = 0;

  // Whether the engine has an all-reduce of its own that fits this wire: backend()'s, or else
  // native(). The same on all processes.
  virtual bool offers_native() const { return true; }
  // Empty if the engine has no c10d backend for host tensors.
  virtual ConnectBackend backend() const { return {}; }
  // Collective over `processes` (ascending, this one among them), in the same order on all; `name`
  // is the same on all and never used twice. Null if the wire has a backend(). Throws kTimeout,
  // kPeerLost; kUnsupported where it is not offered.
  virtual std::unique_ptr<NativeReduction> native(const std::vector<int>& /*processes*/,
                                                  const std::string& /*name*/,
                                                  double /*timeout_s*/) {
    return nullptr;
  }

  // Says bye and waits a while for the others' (at most `timeout_s`), then ends all threads. After
  // a failure: ends them at once (`failed`). Idempotent; nothing is delivered afterwards.
  virtual void close(double timeout_s, bool failed) = 0;
};

}  // namespace millrace
