// Delayed gradients: every stage boundary delays activations and their gradients by one step each.
// A stage with S later stages therefore applies each gradient 2S updates late, twice as late as
// under pipedream. In return no pass needs a tensor that was sent in the same step. Source:
// SpikePipe (Sanjeet, Sahoo, Parhi, 2024). The delay 2S is that of LayerPipe2 (arXiv 2512.08160);
// the order of passes and weight stashing are our reconstruction.
#include "millrace/planning/schedule/internal/builtins.h"

namespace millrace::schedule_builtin {
namespace {

int gradient_delay(const ScheduleConfig& config, int stage) {
  return 2 * (config.num_ranks - 1 - stage);
}

Schedule make_spikepipe(const ScheduleConfig& config) {
  Schedule schedule = internal::placed_schedule(
      "spikepipe", config, internal::looped_placement(config.num_ranks, 1), false);
  schedule.policy = "stash";
  for (int rank = 0; rank < config.num_ranks; ++rank) {
    const auto index = static_cast<std::size_t>(rank);
    const int64_t delay = gradient_delay(config, rank);
    for (int64_t i = 0; i < delay; ++i) {
      schedule.prologue[index].push_back(Action::of(ActionKind::kForward, rank, i));
      schedule.epilogue[index].push_back(Action::of(ActionKind::kBackward, rank, 1 + i));
    }
    schedule.period[index].push_back(Action::of(ActionKind::kForward, rank, delay));
    schedule.period[index].push_back(Action::of(ActionKind::kBackward, rank, 0));
  }
  return schedule;
}

std::optional<std::string> spikepipe_offers(const ScheduleConfig& config) {
  if (config.num_microbatches != 1) {
    return "it requires one microbatch per step, found microbatches = " +
           std::to_string(config.num_microbatches) +
           "; set microbatches = 1, or use pipedream-2bw, which accumulates gradients without a "
           "flush";
  }
  return internal::refused_chunks(config, 1);
}

std::vector<std::string> spikepipe_policies() { return {"stash", "latest"}; }

std::optional<SlotFormula> spikepipe_formula(const ScheduleConfig& config, double f, double b) {
  return internal::slots_of_rank(config, f + b, 0);
}

StashFormula spikepipe_stash(const ScheduleConfig& config) {
  std::vector<int> peaks;
  for (int rank = 0; rank < config.num_ranks; ++rank) {
    peaks.push_back(gradient_delay(config, rank) + 1);
  }
  return {std::move(peaks)};
}

}  // namespace

const ScheduleBuiltin spikepipe = {
    .make = make_spikepipe,
    .offers = spikepipe_offers,
    .policies = spikepipe_policies,
    .formula = spikepipe_formula,
    .peak_stash = spikepipe_stash,
    .formula_text =
        "no bubble in the steady state; stash and weight versions 2(P-1-r)+1 (2024, section "
        "unread)",
    .only_by_name = true,
    .delay_factor = 2};

}  // namespace millrace::schedule_builtin
