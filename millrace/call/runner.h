// CallRunner: runs the phases of calls on this process's ranks, one thread each. The threads sleep
// in between. Every process of the world runs the same phases in the same order, one at a time.
#pragma once

#include <c10/core/Stream.h>

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <vector>

#include "millrace/call/call.h"
#include "millrace/comm/world.h"
#include "millrace/runtime/team.h"

namespace millrace {

class CallRunner {
 public:
  explicit CallRunner(World& world);  // which outlives it

  // Returns what this process's ranks have computed.
  // `gradients` has, per microbatch, one tensor for each output of the model: undefined where the
  // program takes none. kForward ignores it. Throws Error(kInvalidArgument) for a phase out of
  // order.
  //
  // A failed computation throws in its own process, leaves the results of the others incomplete,
  // and keeps the runner usable. After kTimeout or kPeerLost the world is not.
  CallResult run(Call& call, CallPhase phase, const std::vector<Tensors>& gradients);

 private:
  void run_on(const std::vector<int>& ranks, const std::function<void(int)>& work);

  World& world_;
  std::map<int, std::unique_ptr<Communicator>> communicators_;  // by rank
  // On a device the rank queues its work on the caller's stream, so neither waits for the other.
  std::optional<c10::Stream> stream_;
  Team team_;
};

}  // namespace millrace
