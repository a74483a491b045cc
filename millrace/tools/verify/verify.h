// Verify: runs some steps of a configuration on the real runtime and compares the loss, every
// gradient and every weight with a sequential reference implementation. Reports the first
// difference, and what the comparison did and did not cover.
//
// - The references share layers and optimizers with the runtime, so finite differences check the
//   backward passes, and unit tests compare the rest with libtorch.
// - Without a flush, replay_oracle.h counts the updates before each action, and shares no code with
//   lowering.
// - `pipedream` is delayed SGD in closed form: stage s of S runs minibatch b on version max(0,
//   b-(S-1-s)). With r replicas, a replica's minibatch k uses max(0, k-w), where w = ceil(n/r) - 1
//   and n counts the ranks of this and later stages.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/runtime/train/prepare.h"

namespace millrace {

class Membership;

// Deliberate faults. They change the run, never the oracle, and must be caught.
enum class Break {
  kNothing,
  kStash,  // weights of the backward are the newest instead of the forward's (policy `latest`)
  kScale,  // gradients divided once too often
};
// Throws Error(kInvalidArgument) naming the known faults.
Break parse_break(const std::string& name);

struct VerifyOptions {
  // The last ones of the first epoch, so that a smaller last batch is among them. Where a step
  // is an epoch, the first epochs.
  int64_t steps = 8;
  Break fault = Break::kNothing;
  // [rule] keys of the run that the oracle is not told of, in place of the configuration's: a fault
  // too, for tests of the oracles of rules.
  std::optional<Value> run_rule_options{};
  // Run in the configured dtype and with the configured codec. Otherwise: float64, and no codec.
  bool as_configured = false;
  // Also check the backward pass of every layer, and the loss's gradient, by finite differences.
  bool check_backward = false;
  // The joined processes, which all call verify() with equal arguments. Null: one process.
  Membership* membership = nullptr;
};

struct Difference {
  int64_t step = 0;  // within the verified steps, from 0
  int stage = 0;
  std::string layer;
  std::string what;  // "loss", "gradient of weight", "weight after the update", "replica 1's ..."
  double relative = 0;
};

// What a rank held at most of each part, in bytes: as counted in the run, and as simulated. Neither
// counts what stands at borders here.
struct VerifiedMemory {
  int rank = 0;
  MemoryUse measured;
  MemoryUse predicted;
};

// The mean loss of each verified step, in the configured dtype. Both runs have the same plan,
// initial weights and batches.
struct CodecLosses {
  std::string codecs;  // in words: "boundary_codec top-k"
  std::vector<double> with;
  std::vector<double> without;
};

struct VerifyResult {
  bool equal = false;
  int64_t steps = 0;
  std::string oracle;                  // in words
  double tolerance = 0;                // 0: bit for bit
  double max_relative_difference = 0;  // over all tensors compared
  std::optional<Difference> first_difference;
  int64_t compared = 0;  // tensors
  std::vector<std::string> notes;
  std::vector<VerifiedMemory> memory;  // of ranks that hold a stage
  std::string scale;                   // what `tolerance` is relative to, in words
  std::vector<std::string> covered;
  std::vector<std::string> not_covered;
  std::optional<CodecLosses>
      codec_losses;  // if a codec encodes anything; it does not affect `equal`
};

// Without a `workload`, the one that `config` names is loaded. A given or converted model keeps its
// own dtype. Process 0 compares; in the others, only `equal` and `steps` of the result are valid.
// Throws kInvalidArgument when the fault needs what the configuration lacks, and kUnsupported when
// there is no reference for the configuration.
VerifyResult verify(const RunConfig& config, const PrepareOptions& prepare_options,
                    const VerifyOptions& options,
                    const std::shared_ptr<Workload>& workload = nullptr);

}  // namespace millrace
