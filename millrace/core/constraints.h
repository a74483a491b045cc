// The one table of options that cannot be combined, with each other or with an execution path.
// Configuration checks, planner `auto`, lowering and docs/compatibility.md all use it.
// config/features.h lists the features of a whole run.
#pragma once

#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/base/error.h"

namespace millrace {

struct Plan;
struct RunConfig;

// A property of a run, in the field's standard terms. The text is its identity, so a method can add
// features, and can name those of another method without including it.
using Feature = std::string_view;

namespace feature {
inline constexpr Feature kClipping = "gradient clipping";
inline constexpr Feature kSkippedUpdates = "skipping non-finite updates";
inline constexpr Feature kMixedPrecision = "mixed precision";
inline constexpr Feature kLossScaling = "loss scaling";
inline constexpr Feature kDeferredBatchNorm = "deferred batch norm";
inline constexpr Feature kSharding = "ZeRO sharding";
inline constexpr Feature kZero3 = "ZeRO-3";
inline constexpr Feature kTensorParallel = "tensor parallelism";
inline constexpr Feature kContextParallel = "context parallelism";
inline constexpr Feature kLoadBalancing = "dynamic load balancing";
inline constexpr Feature kBalancedSamples = "balanced microbatches";
inline constexpr Feature kRecompute = "activation checkpointing";
inline constexpr Feature kReplan = "replanning";
inline constexpr Feature kLinkDelay = "an added link delay";
inline constexpr Feature kCodecBetweenProcesses = "gradient compression between processes";
inline constexpr Feature kBoundaryCodec = "compression of boundary tensors";
inline constexpr Feature kSparseGradientFlow = "sparse GradientFlow";
inline constexpr Feature kNoFlush = "a schedule that has no flush";
inline constexpr Feature kPipelineWithoutFlush = "a pipeline that has no flush";
inline constexpr Feature kOtherBackwardWeights =
    "a policy whose backward reads other weights than its forward";
inline constexpr Feature kWeightAggregation = "weight aggregation";
inline constexpr Feature kRuleOtherThanBsp = "a rule other than bsp";
inline constexpr Feature kRuleWithoutSum = "a rule that does not sum gradients in every update";
inline constexpr Feature kRuleWithoutNorm = "a rule that has no gradient norm in this layout";
inline constexpr Feature kEqualUpdatesRule = "a rule that needs equal update counts";
inline constexpr Feature kOrderDependentRule =
    "a rule that depends on arrival order or selects elements";
inline constexpr Feature kEmulation = "emulation";
inline constexpr Feature kPlanFile = "a plan file";
inline constexpr Feature kNativeCollective = "the backend's own all-reduce";
inline constexpr Feature kFloat64 = "double precision";
inline constexpr Feature kOptimizerOtherThanSgd = "an optimizer other than plain SGD";
inline constexpr Feature kMatrixOptimizer = "an optimizer that orthogonalizes matrices";
inline constexpr Feature kWrappedModule = "a wrapped autograd module";
inline constexpr Feature kTieAcrossStages = "a weight that is tied across stages";
inline constexpr Feature kWholeBatchModel = "a model that needs the whole batch";
inline constexpr Feature kDividedBatch = "dividing the batch";
inline constexpr Feature kGpu = "a GPU";
inline constexpr Feature kLibtorchKernels = "libtorch's kernels";
inline constexpr Feature kStateReplication = "replicating state in memory";
}  // namespace feature

// The features that a run has, each with the setting that causes it, such as `schedule = "gpipe"`.
using Features = std::map<Feature, std::string>;

struct Constraint {
  Feature first;
  Feature second;
  const char* key;     // of run.toml, where the error is reported
  const char* reason;  // why the two cannot be combined
  const char* remedy;
  ErrorCode code = ErrorCode::kUnsupported;
};

// A method's part of the table. CONSTRAINTS(symbol) in its method.def names an `extern const` one.
struct MethodConstraints {
  std::span<const Constraint> rows;
  Features (*of_config)(const RunConfig& config);   // the method's features in a run
  Features (*of_plan)(const Plan& plan) = nullptr;  // those that a plan shows, if any
};

// The shared rows, and then those of the methods.
const std::vector<Constraint>& constraints();
std::span<const Constraint> shared_constraints();

Features method_features(const RunConfig& config);
Features method_features(const Plan& plan);

// `key = "value"`
std::string setting_text(const std::string& key, const std::string& value);

// The error of the first constraint that `features` violate.
std::optional<Error> find_conflict(const Features& features);
// Throws that error.
void check_constraints(const Features& features);

// The first two paths train on a Session, and support every key. The others run a module's calls.
enum class ExecutionPath {
  kRunFile,
  kTrainer,   // of a model that converts whole
  kFallback,  // Trainer, of a model that Python calls
  kParallelize,
  kPlaced,  // parallelize, with hosts, several GPUs or streamed weights
};

enum class Support {
  kYes,
  kInLoop,         // the training loop applies the key, and the module's calls never see it
  kUnderLauncher,  // the processes of a launcher apply the key between their steps
  kIgnored,
  kWithFlush,
  kWithFlushOrDelay,  // or kDelayedSchedule
  kWithoutShards,     // any `split` but "tensor"
  kDefaultOnly,
  kNo,
};

// The one schedule without a flush that a script's calls can follow. It applies each step's
// gradients one step late.
inline constexpr std::string_view kDelayedSchedule = "pipedream-2bw";

// A key belongs to the first row that names it, or else to its table's `*`. `*.*` stands for keys
// whose value is a table, as a method's is.
struct PathConstraint {
  const char* option;
  const char* keys;  // separated by spaces
  Support fallback;
  Support parallelize;
  Support placed;
  const char* subject = "this key";  // of the error's "... needs millrace.Trainer"
};

std::span<const PathConstraint> path_constraints();

}  // namespace millrace
