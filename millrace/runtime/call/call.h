// Call: one call of a model, from its forward passes to its backward passes. It owns the saved
// activations, so any number of calls may be pending.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/runtime/call/program.h"
#include "millrace/runtime/call/spare_memory.h"

namespace millrace {

namespace internal {
class RankPass;
}

enum class CallPhase {
  kForward,
  kBackward,  // once, after kForward
  kBoth,      // interleaved as the schedule says
};

// The samples of some inputs that the script streams to a worker (call/input_stream.h).
struct InputRoute {
  int rank = 0;  // the worker's first
  std::vector<int> inputs{};
  std::vector<int64_t> microbatches{};  // ascending
};

struct Call {
  // `sizes` has the samples of each of the program's microbatches, which may be 0. If it is empty,
  // the batch is divided by `shares`, by the plan's sizes, or else as in training, and at most
  // `max_filled` microbatches get samples. Throws Error(kInvalidArgument) if the sizes or the
  // inputs do not fit the program.
  Call(std::shared_ptr<const CallProgram> called, StateDict model_tensors, Tensors whole_inputs,
       std::vector<int64_t> sizes, uint64_t draw_seed, std::optional<int64_t> max_filled = {},
       const std::vector<int64_t>& shares = {});
  ~Call();
  Call(const Call&) = delete;
  Call& operator=(const Call&) = delete;

  // See live_share_bounds(). Both are 1 if the program computes all rows.
  std::pair<double, double> live_shares() const;

  struct Microbatch {
    int64_t first = 0;
    int64_t samples = 0;
    Batch batch{};  // empty unless this process runs it
  };

  std::shared_ptr<const CallProgram> program;
  StateDict tensors;  // weights and constants; only the copies of shared weights are written
  Tensors inputs;
  uint64_t seed;
  std::vector<Microbatch> microbatches;
  std::optional<CallPhase> last_phase;
  // For the first phase. The script has those of all workers, and a worker its own.
  std::vector<InputRoute> input_routes;
  // Whether the first phase renews the copies of shared weights.
  bool sends_weights = false;
  // Whether a rank waits for its GPU after each pass, so that its trace shows how long that took.
  bool is_timed = false;
  // For the first phase: under Recompute::kLayer, layers keep their activations while this allows.
  SpareMemoryClaim spare_memory;
  // Whether this process's weight gradients go into `kept_gradients`, without any exchange.
  bool keeps_gradients = false;
  StateDict kept_gradients;
  // By local rank. CallRunner makes them for the first phase, and must run the second one too.
  std::map<int, std::unique_ptr<internal::RankPass>> ranks;
};

// What a phase has computed: in one stage of a rank, in a process, or in all of them.
struct CallResult {
  std::map<int64_t, Tensors> outputs;  // by microbatch; they may share memory with the call
  StateDict weight_gradients;          // summed over microbatches, replicas and tied uses
  std::map<std::pair<int, int64_t>, at::Tensor> input_gradients;  // by input and microbatch
  std::string codec_warning{};                                    // see CallProgram
};

// Work that `num_shares` threads can divide, and a function that runs every share of it.
using ShareWork = std::function<void(int share, int num_shares)>;
using RunShares = std::function<void(const ShareWork&)>;

// Adds the gradients of `parts` in order, in their own dtype. A weight's first term receives its
// sum. Without `run_shares`, the calling thread adds all elements.
CallResult join_results(std::vector<CallResult> parts, const RunShares& run_shares = {});

}  // namespace millrace
