#include "millrace/tools/verify/internal/faults.h"

namespace millrace::internal {
namespace {

int weighted_layers(const Model& model, const std::vector<int>& layers) {
  int count = 0;
  for (const int l : layers) {
    count += model.layers[static_cast<std::size_t>(l)]->parameters().empty() ? 0 : 1;
  }
  return count;
}

// Backward weights matter only where a gradient passes through one layer's weights to another
// layer's: a stage before the last that holds at least two layers with weights.
bool stash_matters(const Model& model, const Plan& plan) {
  const std::vector<std::vector<int>> stages = stage_layers(plan, model);
  for (std::size_t s = 0; s + 1 < stages.size(); ++s) {
    if (weighted_layers(model, stages[s]) >= 2) {
      return true;
    }
  }
  return false;
}

// Moves the first cut back until stage 0 holds two layers with weights, every later stage keeping
// at least one layer. False when the model is too short.
bool recut_so_that_stash_matters(const Model& model, Plan& plan) {
  const std::vector<std::string> names = model.layer_names();
  const auto num_layers = static_cast<int>(names.size());
  const int num_stages = plan.num_stages();
  std::vector<int> first_layers = {0};
  while (static_cast<int>(first_layers.size()) < num_layers &&
         weighted_layers(model, first_layers) < 2) {
    first_layers.push_back(static_cast<int>(first_layers.size()));
  }
  const auto cut = static_cast<int>(first_layers.size());
  if (num_layers - cut < num_stages - 1) {
    return false;
  }
  const std::vector<int64_t> sizes = split_evenly(num_layers - cut, num_stages - 1);
  int next = 0;
  for (int s = 0; s < num_stages; ++s) {
    const int size = s == 0 ? cut : static_cast<int>(sizes[static_cast<std::size_t>(s - 1)]);
    plan.stages[static_cast<std::size_t>(s)].layers.assign(names.begin() + next,
                                                           names.begin() + next + size);
    next += size;
  }
  return true;
}

}  // namespace

void prepare_fault(Break fault, const Schedule& schedule, ResolvedRun& job,
                   std::vector<std::string>& notes) {
  if (fault == Break::kStash) {
    if (schedule.policy != "stash" || job.plan.num_stages() < 2) {
      throw Error(
          ErrorCode::kInvalidArgument,
          "--break stash needs weight stashing to break: schedule \"pipedream\" with at least "
          "two stages; this run has schedule \"" +
              schedule.name + "\" with " + std::to_string(job.plan.num_stages()) +
              " stage(s) and policy " + schedule.policy);
    }
    if (!stash_matters(job.model(), job.plan)) {
      const bool recut =
          !job.config.parallel.plan_is_file() && recut_so_that_stash_matters(job.model(), job.plan);
      if (!recut) {
        throw Error(ErrorCode::kInvalidArgument,
                    "--break stash has no effect here: no stage before the last holds two layers "
                    "with weights, so no gradient depends on the weight version of the backward "
                    "pass; use a plan whose first stage holds two");
      }
      notes.push_back(
          "the plan's stages before the last hold one layer with weights each, where stashing "
          "cannot matter; "
          "verified with " +
          describe(job.plan) + " instead");
    }
  }
  if (fault == Break::kScale && job.config.train.batch == 1) {
    throw Error(ErrorCode::kInvalidArgument,
                "--break scale divides gradients by the batch once more, which changes nothing for "
                "batch = 1; use a larger batch");
  }
}

void inject_fault(const VerifyOptions& options, SessionSetup& setup) {
  setup.plan.rule_options = options.run_rule_options.value_or(setup.plan.rule_options);
  if (options.fault == Break::kStash) {
    setup.policy = "latest";
  }
  setup.divide_twice = options.fault == Break::kScale;
}

}  // namespace millrace::internal
