// PipeDream-2BW's planner: how deep the pipeline, how wide every stage, how many microbatches and
// whether activations are computed again, so that a minibatch is fast and every device's memory is
// kept. For schedule pipedream-2bw, with two weight versions, if the request names it. Otherwise
// for 1f1b, the paper's PipeDream-Flush.
//
// Source: "Memory-Efficient Pipeline-Parallel DNN Training" (Narayanan et al., ICML'21), section
// 3.3: a search over d w devices, where model blocks are divided equally. The formula of time and
// memory is our reconstruction and stands in internal/equal_width.h; stages are cut where the
// slowest is fastest, since layers need not repeat. Time there does not rise with the number of
// microbatches: the fewest that fit are taken. What waits at stage borders is not counted.
#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/planning/planner/internal/given_stages.h"
#include "millrace/planning/planner/pipedream_2bw/equal_width.h"
#include "millrace/planning/planner/planner.h"

namespace millrace::builtin_planners {
namespace {

Error invalid_2bw_request(std::string message) {
  return {ErrorCode::kInvalidArgument, std::move(message)};
}

}  // namespace

Plan pipedream_2bw(const PlanRequest& request) {
  const std::string schedule = request.schedule.value_or("1f1b");
  if (schedule != "1f1b" && schedule != "pipedream-2bw") {
    throw invalid_2bw_request(
        fmt::format("planner `pipedream-2bw` plans for schedules pipedream-2bw and 1f1b, found "
                    "{0}; use one of those, or planner `pipedream` for {0}",
                    schedule));
  }
  if (request.recompute == Recompute::kLayer) {
    throw invalid_2bw_request(
        "planner `pipedream-2bw` supports only recompute = \"none\" and \"stage\", found "
        "\"layer\"; leave recompute out or use planner `pipedream`");
  }
  const std::vector<int>& replicas = request.replicas;
  if (std::any_of(replicas.begin(), replicas.end(),
                  [&](int count) { return count != replicas.front(); })) {
    throw invalid_2bw_request(
        "planner `pipedream-2bw` gives all stages the same number of replicas; set replicas to one "
        "number, or use planner `pipedream` for unequal numbers");
  }
  const internal::Line line(request.profile, 1);
  internal::EqualWidthProblem problem{line, request.cluster, request.workers};
  problem.samples = static_cast<double>(request.profile.samples_per_microbatch);
  problem.optimizer_buffers = request.run.optimizer_buffers;
  problem.depth = request.stages;
  problem.microbatches = request.microbatches;
  if (replicas.size() > 1) {
    problem.depth = static_cast<int>(replicas.size());
  }
  if (!replicas.empty()) {
    problem.width = replicas.front();
  } else if (request.straight) {
    problem.width = 1;
  }
  if (request.recompute) {
    problem.recompute = *request.recompute == Recompute::kStage;
  }
  const std::optional<internal::EqualWidthPlan> best = internal::best_equal_width(problem);
  if (!best) {
    throw invalid_2bw_request(fmt::format(
        "no plan with equally replicated stages on {} fits into {} per device with {} "
        "samples per minibatch{}; use more workers, a larger device, or lift restrictions (stages, "
        "replicas, recompute, microbatches)",
        counted(request.workers, "worker"), format_bytes(request.cluster.memory_bytes),
        request.profile.samples_per_microbatch,
        request.microbatches ? fmt::format(" in {}", counted(*request.microbatches, "microbatch"))
                             : ""));
  }
  Plan plan = internal::plan_of_runs(request.profile, best->ends,
                                     std::vector<int>(best->ends.size(), best->width));
  plan.schedule = schedule;
  plan.microbatches = best->microbatches;
  plan.recompute = best->recompute ? Recompute::kStage : Recompute::kNothing;
  plan.objective_s = best->minibatch_s;
  plan.notes.push_back(fmt::format(
      "{} stage{} of width {}, {} microbatch{}, {}; the planner estimates {} per device",
      best->ends.size(), best->ends.size() == 1 ? "" : "s", best->width, best->microbatches,
      best->microbatches == 1 ? "" : "es",
      best->recompute ? "activation checkpointing" : "no recompute",
      format_bytes(best->memory_bytes)));
  return plan;
}

}  // namespace millrace::builtin_planners
