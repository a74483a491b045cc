#include "millrace/tools/verify/internal/coverage.h"

#include <fmt/format.h>

#include <algorithm>
#include <string>

#include "millrace/base/counted.h"
#include "millrace/planning/schedule/policy.h"

namespace millrace::internal {
namespace {

void describe_processes(const VerifiedRun& run, VerifyResult& result) {
  if (run.world != nullptr && run.world->spans_processes()) {
    result.covered.push_back(
        fmt::format("{} processes over {}", run.world->num_processes(), run.world->engine()));
  } else if (run.job.plan.workers > 1) {
    result.not_covered.emplace_back(
        "communication backends: the ranks ran as threads of one process; add --processes");
  }
}

void describe_dtype(const VerifiedRun& run, const RunConfig& configured,
                    const VerifyOptions& options, VerifyResult& result) {
  if (configured.train.precision != Precision::kFull) {
    result.not_covered.push_back(fmt::format("precision {}: the run was in full precision",
                                             to_string(configured.train.precision)));
  }
  if (run.is_float64()) {
    if (configured.train.dtype != "float64" && !options.as_configured &&
        run.job.model().converted == nullptr) {
      result.not_covered.push_back(fmt::format(
          "dtype {}: the run was in float64; add --as-configured", configured.train.dtype));
    }
  } else if (run.schedule.flush && run.schedule.num_microbatches > 1 && !run.has_own_reference()) {
    result.not_covered.emplace_back(
        "that microbatches add up to the whole batch: in float32 the reference uses them too");
  }
}

void describe_codec(const VerifiedRun& run, const std::string& codec, const VerifyOptions& options,
                    VerifyResult& result) {
  bool encodes = false;
  for (int s = 0; s < run.job.plan.num_stages(); ++s) {
    encodes = encodes || run.codec_error(s).encodings > 0;
  }
  if (encodes) {
    result.covered.push_back(
        fmt::format("codec {}: every gradient is within the codec's error bound", codec));
  } else if (codec != "none") {
    result.not_covered.push_back(
        fmt::format("codec {}: {}", codec,
                    options.as_configured ? "no float32 gradient was all-reduced between processes"
                                          : "it was turned off; add --as-configured"));
  }
}

void describe_aggregation(const VerifiedRun& run, VerifyResult& result) {
  if (!aggregates_weights(run.schedule.policy)) {
    return;
  }
  const int64_t interval = aggregation_interval(run.job.config.parallel.policy_options);
  if ((run.first_step + run.num_steps) / interval > run.first_step / interval) {
    result.covered.push_back(fmt::format("weight aggregation every {} steps", interval));
  } else {
    result.not_covered.emplace_back(
        "weight aggregation: none fell into these steps; lower aggregate_every or raise --steps");
  }
}

}  // namespace

void describe_coverage(const VerifiedRun& run, const RunConfig& configured,
                       const VerifyOptions& options, VerifyResult& result) {
  const Plan& plan = run.job.plan;
  const Model& model = run.job.model();
  result.covered.push_back(fmt::format("loss, gradients and weights of {} in {} on {}",
                                       counted(run.num_steps, "step"), dtype_name(model.dtype()),
                                       configured.train.device));
  result.covered.push_back(fmt::format("schedule {} with policy {} and rule {}: {}", plan.schedule,
                                       run.schedule.policy, plan.rule, describe(plan)));
  for (int s = 0; s < plan.num_stages(); ++s) {
    if (std::ranges::any_of(run.stage(s).slots(), &ParameterSlot::is_copy)) {
      result.covered.push_back(fmt::format("tied weights: the copies in stage {} {}", s,
                                           run.schedule.flush ? "against their owners, bit for bit"
                                                              : "read their owners' versions"));
    }
  }
  describe_aggregation(run, result);
  describe_processes(run, result);
  describe_dtype(run, configured, options, result);
  describe_codec(run, configured.parallel.codec, options, result);
  if (configured.parallel.boundary_codec != "none") {
    result.not_covered.push_back(
        fmt::format("boundary_codec {}: the compared gradients are those of uncompressed tensors",
                    configured.parallel.boundary_codec));
  }
  if (!configured.train.init_weights.empty()) {
    result.not_covered.emplace_back(
        "train.init_weights: the run started from the model's own initial values");
  }
  if (model.converted != nullptr) {
    result.not_covered.emplace_back(
        "agreement with eager PyTorch: the reference runs the same converted graphs; use "
        "Trainer.verify in Python");
  }
  result.not_covered.push_back(
      fmt::format("{}, which the reference shares", run.hooks.shared_with_run));
  result.not_covered.emplace_back("buffers such as running statistics, evaluation and checkpoints");
  if (!options.check_backward) {
    result.not_covered.emplace_back("backward passes by finite differences: not requested");
  }
}

}  // namespace millrace::internal
