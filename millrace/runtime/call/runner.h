// CallRunner: runs the phases of calls on this process's ranks, one thread each. The threads sleep
// in between. Every process of the world runs the same phases in the same order, one at a time.
//
// A rank on a GPU computes on the caller's current stream there, so the host need not wait. A copy
// between two GPUs runs on a stream of the source. Each rank therefore has a stream of its own on
// the other GPUs, or what it receives would wait for all that the sender has queued since.
#pragma once

#include <c10/core/Stream.h>

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <unordered_map>
#include <utility>
#include <vector>

#include "millrace/base/block_pool.h"
#include "millrace/comm/exchange/background.h"
#include "millrace/comm/world.h"
#include "millrace/runtime/call/call.h"
#include "millrace/runtime/call/core_turns.h"
#include "millrace/runtime/stage/stage_peers.h"
#include "millrace/runtime/stage/team.h"

namespace millrace {

// Whether the calling thread's team has as many threads as the program's only rank needs, or one
// for each of its ranks. The ranks then run on that team, which would otherwise spin beside them,
// and whose caches hold the weights that the optimizer has just written.
bool runs_on_caller(const CallProgram& program);

class CallRunner {
 public:
  // Two runners may work at once if they have different lanes and share `turns`. That of lane 0
  // goes first. The world and the turns outlive the runner.
  explicit CallRunner(World& world, CoreTurns* turns = nullptr, uint16_t lane = 0);

  // Returns what this process's ranks have computed. A weight's gradient is on the weight's device.
  // Of a shared weight only the owner gets one, which is the sum over all processes.
  // `gradients` has, per microbatch, one tensor for each output of the model: undefined where the
  // program takes none. kForward ignores it. Throws Error(kInvalidArgument) for a phase out of
  // order.
  //
  // A failed computation throws in its own process, leaves the results of the others incomplete,
  // and keeps the runner usable. After kTimeout or kPeerLost the world is not, nor after any
  // failure of a plan that divides sequences.
  CallResult run(Call& call, CallPhase phase, const std::vector<Tensors>& gradients);

  // Sums gradients that calls have kept, as a phase does. All of the program's processes call it.
  // With a lane of its own, another thread may run a phase meanwhile.
  StateDict exchange_gradients(const CallProgram& program, StateDict terms, uint16_t lane);

 private:
  CallResult join_ranks(const CallProgram& program, std::vector<CallResult> parts);
  void run_on(const CallProgram& program, const std::function<void(int)>& work);
  void run_on_gpus(const CallProgram& program, const std::function<void(int)>& work);
  c10::Stream copy_stream(int rank, at::Device source);
  std::map<int, LayerPeers*> peers_of(const CallProgram& program, int rank);  // by stage

  World& world_;
  CoreTurns* const turns_;
  const uint16_t lane_;
  std::map<int, std::unique_ptr<Communicator>> communicators_;               // by rank
  std::map<int, std::unordered_map<at::Device, c10::Stream>> copy_streams_;  // by rank
  std::map<int, BlockPool> pools_;                                           // by rank
  // By rank, and then by the stage and its group. A pending call's activations refer to them.
  std::map<int, std::map<std::pair<int, std::vector<int>>, StagePeers>> peers_;
  Team team_;
  Background phase_relays_;  // these two pass on other processes' weights and gradients
  Background exchange_relays_;
};

}  // namespace millrace
