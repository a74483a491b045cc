// The schedule of pipelined local learning. Every stage ends in a local loss, so it sends its
// output, runs its backward pass and updates without waiting for a gradient.
//
// Source: Guo et al., "Faster Multi-GPU Training with PPLL: A Pipeline Parallelism Framework
// Leveraging Local Learning", arXiv:2411.12780. Our reconstruction: the queues are bounded by
// acknowledgements. A SEND_B carries no tensor, and says that a minibatch has left the queue.
#include <fmt/format.h>

#include <algorithm>
#include <deque>
#include <utility>

#include "millrace/methods/ppll/local_config.h"
#include "millrace/planning/schedule/internal/builtins.h"

namespace millrace::schedule_builtin {
namespace {

Schedule make_ppll_schedule(const ScheduleConfig& config) {
  Schedule schedule = internal::pipeline_schedule(kPpllSchedule, config, false);
  schedule.policy = "stash";
  for (const internal::Position& position : internal::positions_of(config)) {
    schedule.period[position.rank] = {position.action(ActionKind::kForward, 0),
                                      position.action(ActionKind::kBackward, 0)};
  }
  return schedule;
}

std::optional<std::string> ppll_refusal(const ScheduleConfig& config) {
  if (config.num_microbatches != 1) {
    return fmt::format("it pipelines whole minibatches, found microbatches = {}; set it to 1",
                       config.num_microbatches);
  }
  if (config.num_stages() != config.num_ranks) {
    return "it runs each stage on one rank; remove replicas";
  }
  return std::nullopt;
}

StashFormula ppll_peak_stash(const ScheduleConfig& config) {
  return {.ranks = std::vector<int>(static_cast<std::size_t>(config.num_ranks), 1)};
}

// Each stage gets about the same number of whole blocks, and one rank.
Plan ppll_plan(const RunConfig& config, const LayerBlocks& blocks) {
  const int64_t num_blocks = std::ssize(blocks);
  const int64_t stages =
      std::min<int64_t>(config.parallel.stages.value_or(config.parallel.workers), num_blocks);
  Plan plan;
  plan.planner = kPpllSchedule;
  plan.workers = config.parallel.workers;
  set_queue_depth(plan,
                  local_config_of(config.train).value().queue_depth.value_or(kDefaultQueueDepth));
  for (int rank = 0; rank < stages; ++rank) {
    plan.stages.push_back({.layers = {}, .ranks = {rank}});
  }
  for (int64_t block = 0; block < num_blocks; ++block) {
    const std::vector<std::string>& names = blocks[static_cast<std::size_t>(block)];
    PlanStage& stage = plan.stages[static_cast<std::size_t>(block * stages / num_blocks)];
    stage.layers.insert(stage.layers.end(), names.begin(), names.end());
  }
  return plan;
}

// Moves each RECV_B of minibatch m to just before the SEND_F of minibatch m + queue_depth, or to
// the end of its list. At most that many minibatches are then sent and not yet acknowledged.
void bound_queues(LoweredSchedule& lowered, const Plan& plan) {
  const int queue_depth = queue_depth_of(plan);
  lowered.sends_gradients = false;
  for (ActionList& list : lowered.ranks) {
    ActionList reordered;
    std::deque<Action> postponed;
    for (const Action& action : list) {
      if (action.kind == ActionKind::kReceiveBackward) {
        postponed.push_back(action);
        continue;
      }
      while (action.kind == ActionKind::kSendForward && !postponed.empty() &&
             postponed.front().first + queue_depth <= action.first) {
        reordered.push_back(postponed.front());
        postponed.pop_front();
      }
      reordered.push_back(action);
    }
    reordered.insert(reordered.end(), postponed.begin(), postponed.end());
    list = std::move(reordered);
  }
}

}  // namespace

const ScheduleBuiltin ppll = {
    .make = make_ppll_schedule,
    .offers = ppll_refusal,
    .policies = [] { return std::vector<std::string>{"stash"}; },
    .formula =
        [](const ScheduleConfig&, double f, double b) {
          return std::optional(SlotFormula{.window_slots = f + b, .idle_slots = 0});
        },
    .peak_stash = ppll_peak_stash,
    .formula_text = "no bubble in the steady state; one stash and one weight version per stage",
    .deals = true,
    .needs_own_plan = true,
    .planner = ppll_plan,
    .lowering_pass = bound_queues,
    .extra_steps_in_flight = queue_depth_of};

}  // namespace millrace::schedule_builtin
