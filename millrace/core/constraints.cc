#include "millrace/core/constraints.h"

#include <fmt/format.h>

namespace millrace {

#define CONSTRAINTS(symbol) extern const MethodConstraints symbol;
#include "millrace/methods/registered.def"
#undef CONSTRAINTS

namespace {

std::vector<MethodConstraints> method_constraints() {
  return {
#define CONSTRAINTS(symbol) symbol,
#include "millrace/methods/registered.def"
#undef CONSTRAINTS
  };
}

}  // namespace

namespace feature {

constexpr Constraint kSharedConstraints[] = {
    {kClipping, kPipelineWithoutFlush, "train.clip_norm",
     "the stages update at different times, so the whole model's gradient never exists at once",
     "use a schedule with a flush such as 1f1b, set stages = 1, or remove clip_norm"},
    {kClipping, kRuleWithoutNorm, "train.clip_norm",
     "the norm needs the summed gradient, or replicas that differ and each run on one rank",
     "set rule = \"bsp\", use a rule such as local-sgd with stages = 1 and split = \"none\", or "
     "remove clip_norm"},
    {kSkippedUpdates, kPipelineWithoutFlush, "train.on_nonfinite",
     "a stage updates before the earlier stages have their gradients, so they cannot agree",
     "use a schedule with a flush such as 1f1b, set stages = 1, or set on_nonfinite = \"stop\""},
    {kSkippedUpdates, kRuleWithoutSum, "train.on_nonfinite",
     "the replicas decide on the gradient summed over all of them",
     "set rule = \"bsp\" or on_nonfinite = \"stop\""},
    {kMixedPrecision, kFloat64, "train.precision", "the master weights are float32",
     "use float32 weights, or set precision = \"full\""},
    {kLossScaling, kNoFlush, "train.precision",
     "all ranks must agree on an overflow before the next step's backward pass",
     "use a schedule with a flush such as 1f1b, or set precision = \"bf16\""},
    {kLossScaling, kRuleWithoutSum, "train.precision",
     "the replicas find an overflow in the gradient summed over all of them",
     "set rule = \"bsp\" or precision = \"bf16\""},
    {kDeferredBatchNorm, kNoFlush, "train.batch_norm",
     "running statistics are updated at the flush that ends a step",
     "set batch_norm = \"per_microbatch\""},
    {kSharding, kNoFlush, "parallel.shard", "such a schedule keeps several versions of the weights",
     "use 1f1b, gpipe or breadth-first, or set shard = \"none\""},
    {kSharding, kRuleOtherThanBsp, "parallel.shard",
     "the replicas share one copy of the state, and other rules need a copy per replica",
     "set rule = \"bsp\" or shard = \"none\""},
    {kSharding, kLoadBalancing, "parallel.deal",
     "replicas that share state must run the same number of microbatches", "set deal = \"fixed\""},
    {kZero3, kWrappedModule, "parallel.shard",
     "autograd keeps the weights from the forward to the backward, while ZeRO-3 frees them",
     "set shard = \"zero-2\", or use a native layer"},
    {kTensorParallel, kLoadBalancing, "parallel.deal",
     "samples are assigned to replicas of one rank per stage",
     "set deal = \"fixed\" or split = \"none\""},
    {kTensorParallel, kEmulation, "parallel.split",
     "an emulated device does not model communication inside an action",
     "remove [emulate], or set split = \"none\""},
    {kTensorParallel, kOrderDependentRule, "parallel.rule",
     "the ranks of one replica would end up with different copies of the unsplit layers",
     "set split = \"none\" or rule = \"bsp\""},
    {kContextParallel, kLoadBalancing, "parallel.deal",
     "samples are assigned to replicas of one rank per stage",
     "set deal = \"fixed\" or split = \"none\""},
    {kContextParallel, kEmulation, "parallel.split",
     "an emulated device does not model communication inside an action",
     "remove [emulate], or set split = \"none\""},
    {kContextParallel, kOrderDependentRule, "parallel.rule",
     "the ranks of one replica would end up with different weights",
     "set split = \"none\" or rule = \"bsp\""},
    {kLoadBalancing, kEqualUpdatesRule, "parallel.deal",
     "replicas would make different numbers of updates", "set deal = \"fixed\""},
    {kBalancedSamples, kNoFlush, "parallel.assignment",
     "microbatches are balanced within a step that ends in a flush",
     "use a schedule with a flush such as 1f1b, or set assignment = \"in-order\""},
    {kBalancedSamples, kRuleOtherThanBsp, "parallel.assignment",
     "replicas get unequal numbers of samples, which only a sum of gradients weighs equally",
     "set rule = \"bsp\" or assignment = \"in-order\""},
    {kBalancedSamples, kLoadBalancing, "parallel.assignment",
     "both decide which replica gets a sample",
     "set deal = \"fixed\" or assignment = \"in-order\""},
    {kBalancedSamples, kEmulation, "parallel.assignment",
     "an emulated device does not model the sizes of samples",
     "remove [emulate], or set assignment = \"in-order\""},
    {kRecompute, kOtherBackwardWeights, "parallel.recompute",
     "the recomputed forward would use other weights than the original one",
     "set recompute = \"none\", or use policy stash"},
    {kWeightAggregation, kRuleWithoutSum, "parallel.policy",
     "such a rule keeps or merges weights itself, which would undo the mean",
     "set rule = \"bsp\", or use policy stash"},
    {kReplan, kPlanFile, "parallel.replan", "there is no planner to run again",
     "name a planner in plan, or set replan = \"never\"", ErrorCode::kInvalidArgument},
    {kReplan, kLoadBalancing, "parallel.replan",
     "a plan is measured over steps that all replicas made",
     "set deal = \"fixed\" or replan = \"never\"", ErrorCode::kInvalidArgument},
    {kLinkDelay, kNativeCollective, "parallel.link_delay_s", "its messages would not be delayed",
     "use another collective, or set link_delay_s = 0", ErrorCode::kInvalidArgument},
    {kCodecBetweenProcesses, kFloat64, "parallel.codec", "codecs encode float32",
     "set dtype = \"float32\" or codec = \"none\""},
    {kBoundaryCodec, kFloat64, "parallel.boundary_codec", "codecs encode float32",
     "set dtype = \"float32\" or boundary_codec = \"none\""},
    {kBoundaryCodec, kMixedPrecision, "parallel.boundary_codec", "codecs encode float32",
     "set precision = \"full\" or boundary_codec = \"none\""},
    {kSparseGradientFlow, kOptimizerOtherThanSgd, "train.optimizer",
     "the rule applies SGD with momentum itself", "set optimizer = \"sgd\" or density = 1"},
    {kMatrixOptimizer, kSharding, "parallel.shard", "a replica holds only a part of each matrix",
     "set shard = \"none\" and use more stages, or use adamw"},
    {kMatrixOptimizer, kTensorParallel, "parallel.split",
     "a rank holds only a part of each split matrix", "set split = \"none\", or use adamw"},
    {kTieAcrossStages, kRuleWithoutSum, "parallel.rule",
     "its copies stay equal only if each takes the gradient summed over all replicas",
     "set rule = \"bsp\", stages = 1 or replicas = 1"},
    {kWholeBatchModel, kDividedBatch, "parallel.microbatches",
     "the parts would not add up to the whole batch's loss and gradient",
     "set microbatches = 1 and replicas = 1, or change the model"},
    {kWholeBatchModel, kRecompute, "parallel.recompute",
     "its forward may read buffers that the first one changed", "set recompute = \"none\""},
};

}  // namespace feature

std::span<const PathConstraint> path_constraints() {
  using enum Support;
  static constexpr PathConstraint kRows[] = {
      {"stages and replicas", "parallel.workers parallel.stages parallel.replicas parallel.chunks",
       kYes, kYes, kYes},
      {"planner or plan file", "parallel.plan", kYes, kYes, kYes},
      {"execution",
       "parallel.threads parallel.microbatches parallel.microbatch_size parallel.cluster "
       "parallel.recompute parallel.memory_bytes parallel.timeout_s parallel.encrypt "
       "train.kernels",
       kYes, kYes, kYes},
      {"schedule", "parallel.schedule", kWithFlush, kWithFlush, kWithFlushOrDelay,
       "a schedule without a flush"},
      {"exchange rules", "parallel.rule", kDefaultOnly, kUnderLauncher, kUnderLauncher},
      {"ZeRO", "parallel.shard", kDefaultOnly, kDefaultOnly, kDefaultOnly},
      {"tensor and context parallelism", "parallel.split", kDefaultOnly, kWithoutShards,
       kDefaultOnly},
      {"their degree", "parallel.split_parts", kNo, kYes, kIgnored},
      {"moving the model to a GPU", "train.device", kDefaultOnly, kDefaultOnly, kDefaultOnly,
       "move the module to the GPU yourself, because this key"},
      {"compression between stages", "parallel.boundary_codec parallel.boundary_ratio",
       kDefaultOnly, kYes, kYes},
      {"gradient compression", "parallel.codec", kDefaultOnly, kUnderLauncher, kYes},
      {"balancing, restarts", "parallel.deal parallel.assignment parallel.max_restarts",
       kDefaultOnly, kNo, kNo},
      {"numerics", "train.precision train.batch_norm train.lr_scaling", kDefaultOnly, kNo, kNo},
      {"tuning that changes no result",
       "parallel.pin_threads parallel.collective parallel.bucket_bytes parallel.replan", kIgnored,
       kNo, kNo},
      {"methods, others", "train.*.* parallel.*", kNo, kNo, kNo},
      {"epochs, clipping, checkpoints, others", "train.*", kInLoop, kNo, kNo},
  };
  return kRows;
}

std::span<const Constraint> shared_constraints() { return feature::kSharedConstraints; }

const std::vector<Constraint>& constraints() {
  static const std::vector<Constraint> table = [] {
    const std::span<const Constraint> shared = shared_constraints();
    std::vector<Constraint> rows(shared.begin(), shared.end());
    for (const MethodConstraints& method : method_constraints()) {
      rows.insert(rows.end(), method.rows.begin(), method.rows.end());
    }
    return rows;
  }();
  return table;
}

Features method_features(const RunConfig& config) {
  Features features;
  for (const MethodConstraints& method : method_constraints()) {
    features.merge(method.of_config(config));
  }
  return features;
}

Features method_features(const Plan& plan) {
  Features features;
  for (const MethodConstraints& method : method_constraints()) {
    if (method.of_plan != nullptr) {
      features.merge(method.of_plan(plan));
    }
  }
  return features;
}

std::string setting_text(const std::string& key, const std::string& value) {
  return fmt::format("{} = \"{}\"", key, value);
}

std::optional<Error> find_conflict(const Features& features) {
  for (const Constraint& row : constraints()) {
    if (features.contains(row.first) && features.contains(row.second)) {
      return Error(row.code, fmt::format("{} ({}) is not supported with {} ({}): {}; {}", row.first,
                                         features.at(row.first), row.second,
                                         features.at(row.second), row.reason, row.remedy))
          .at_key(row.key);
    }
  }
  return std::nullopt;
}

void check_constraints(const Features& features) {
  if (const std::optional<Error> conflict = find_conflict(features)) {
    throw Error(*conflict);
  }
}

}  // namespace millrace
