// CallRunner: runs the phases of calls on this process's ranks, one thread each. The threads sleep
// in between. Every process of the world runs the same phases in the same order, one at a time.
//
// A rank on a GPU computes on the caller's current stream there, so the host need not wait. A copy
// between two GPUs runs on a stream of the source. Each rank therefore has a stream of its own on
// the other GPUs, or what it receives would wait for all that the sender has queued since.
#pragma once

#include <c10/core/Stream.h>

#include <functional>
#include <map>
#include <memory>
#include <unordered_map>
#include <utility>
#include <vector>

#include "millrace/base/block_pool.h"
#include "millrace/call/call.h"
#include "millrace/comm/world.h"
#include "millrace/runtime/stage_peers.h"
#include "millrace/runtime/team.h"

namespace millrace {

// Whether the program's only rank would use as many threads as the calling thread has. It then runs
// on that thread and its team, whose caches hold the weights that the optimizer has just written.
bool runs_on_caller(const CallProgram& program);

class CallRunner {
 public:
  explicit CallRunner(World& world);  // which outlives it

  // Returns what this process's ranks have computed. A weight's gradient is on the weight's device.
  // `gradients` has, per microbatch, one tensor for each output of the model: undefined where the
  // program takes none. kForward ignores it. Throws Error(kInvalidArgument) for a phase out of
  // order.
  //
  // A failed computation throws in its own process, leaves the results of the others incomplete,
  // and keeps the runner usable. After kTimeout or kPeerLost the world is not, nor after any
  // failure of a plan that divides sequences.
  CallResult run(Call& call, CallPhase phase, const std::vector<Tensors>& gradients);

 private:
  void run_on(const std::vector<int>& ranks, const std::function<void(int)>& work);
  void run_here(int rank, const std::function<void(int)>& work);
  void run_on_gpus(const CallProgram& program, const std::function<void(int)>& work);
  c10::Stream copy_stream(int rank, at::Device source);
  std::map<int, LayerPeers*> peers_of(const CallProgram& program, int rank);  // by stage

  World& world_;
  std::map<int, std::unique_ptr<Communicator>> communicators_;               // by rank
  std::map<int, std::unordered_map<at::Device, c10::Stream>> copy_streams_;  // by rank
  std::map<int, BlockPool> pools_;                                           // by rank
  // By rank, and then by the stage and its group. A pending call's activations refer to them.
  std::map<int, std::map<std::pair<int, std::vector<int>>, StagePeers>> peers_;
  Team team_;
};

}  // namespace millrace
