// Call: one call of a model, from its forward passes to its backward passes. It owns the saved
// activations, so any number of calls may be pending.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <utility>
#include <vector>

#include "millrace/call/program.h"

namespace millrace {

// What one microbatch holds in one stage.
struct CallSlot {
  Tensors inputs;
  Tensors outputs;
  Stash stash;
  std::vector<BorderGradient> gradients;
  Tensors input_gradients;
};

struct Call {
  // `sizes` has the samples of each of the program's microbatches, which may be 0. Throws
  // Error(kInvalidArgument) if they or the inputs do not fit the program.
  Call(std::shared_ptr<const CallProgram> called, StateDict model_tensors, const Tensors& inputs,
       const std::vector<int64_t>& sizes, uint64_t draw_seed);

  struct Microbatch {
    int64_t first = 0;
    int64_t samples = 0;
    Batch batch{};
  };

  std::shared_ptr<const CallProgram> program;
  StateDict tensors;  // weights and constants; only read
  uint64_t seed;
  std::vector<Microbatch> microbatches;
  std::map<std::pair<int, int64_t>, CallSlot> slots;  // by stage and microbatch; the local ones
};

enum class CallPhase {
  kForward,
  kBackward,  // once, after kForward
  kBoth,      // interleaved as the schedule says
};

// What the ranks of one process computed.
struct CallResult {
  std::map<int64_t, Tensors> outputs;  // by microbatch; they may share memory with the call
  StateDict weight_gradients;          // summed over microbatches, replicas and tied uses
  std::map<std::pair<int, int64_t>, at::Tensor> input_gradients;  // by input and microbatch
};

}  // namespace millrace
