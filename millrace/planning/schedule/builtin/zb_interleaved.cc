// Interleaved zero-bubble: ZB-H1 with several stages per rank, assigned round-robin. Microbatches
// pass through a stage in groups, as in interleaved 1F1B. Rank r runs each weight gradient r
// backward passes late, which fills its waits while the pipeline drains. Sources: "Zero Bubble
// Pipeline Parallelism" (Qi et al., ICLR'24), section 2.1, and the order of
// ScheduleInterleavedZeroBubble in torch.distributed.pipelining.
//
// PyTorch requires groups of equal size. Here the first groups may have one microbatch more, so
// that any number of microbatches works.
#include <algorithm>

#include "millrace/planning/schedule/internal/builtins.h"

namespace millrace::schedule_builtin {
namespace {

constexpr int kZbInterleavedChunks = 2;

// As many groups of at least P microbatches as there can be, or else one. The largest is first.
std::vector<int> zb_group_sizes(const ScheduleConfig& config) {
  const int groups = std::max(1, config.num_microbatches / config.num_ranks);
  std::vector<int> sizes(static_cast<std::size_t>(groups), config.num_microbatches / groups);
  for (int group = 0; group < config.num_microbatches % groups; ++group) {
    ++sizes[static_cast<std::size_t>(group)];
  }
  return sizes;
}

Schedule make_zb_interleaved(const ScheduleConfig& config) {
  const int ranks = config.num_ranks;
  const int chunks = internal::chunks_of(config, kZbInterleavedChunks);
  Schedule schedule = internal::placed_schedule("zb-interleaved", config,
                                                internal::looped_placement(ranks, chunks), true);
  const std::vector<int> groups = zb_group_sizes(config);
  const std::vector<int> sequence = internal::chunk_sequence(groups, chunks);
  const int passes = chunks * config.num_microbatches;
  for (int rank = 0; rank < ranks; ++rank) {
    internal::RankOrder order(schedule.period[static_cast<std::size_t>(rank)]);
    // Appends the rank's action number `index` of this kind, if it has one.
    const auto append = [&](ActionKind kind, int index) {
      if (index >= 0 && index < passes) {
        const int chunk = sequence[static_cast<std::size_t>(index)];
        order.next(kind,
                   (kind == ActionKind::kForward ? chunk : chunks - 1 - chunk) * ranks + rank);
      }
    };
    const int warm_up = (chunks - 1) * groups.front() + ranks - 1 - rank;
    for (int turn = 0; turn < passes + warm_up + rank; ++turn) {
      append(ActionKind::kForward, turn);
      append(ActionKind::kInputGradient, turn - warm_up);
      append(ActionKind::kWeightGradient, turn - warm_up - rank);
    }
  }
  return schedule;
}

// With fewer microbatches than ranks, the idle time is known only for F = I = W.
std::optional<SlotFormula> zb_interleaved_formula(const ScheduleConfig& config, double f,
                                                  double b) {
  const int p = config.num_ranks;
  const int m = config.num_microbatches;
  const int v = internal::chunks_of(config, kZbInterleavedChunks);
  if (m < p && b != 2 * f) {
    return std::nullopt;
  }
  const int idle = m >= p ? p - 1 : std::max(p - 1 + v * (p - m), 2 * (v * p + m) - 1 - 3 * v * m);
  return internal::slots_of_rank(config, v * m * (f + b), idle * std::max(f, b / 2));
}

StashFormula zb_interleaved_stash(const ScheduleConfig& config) {
  const int chunks = internal::chunks_of(config, kZbInterleavedChunks);
  const int peak = std::min(chunks * config.num_microbatches,
                            (chunks - 1) * zb_group_sizes(config).front() + config.num_ranks);
  return {std::vector<int>(static_cast<std::size_t>(config.num_ranks), peak)};
}

}  // namespace

const ScheduleBuiltin zb_interleaved = {
    .make = make_zb_interleaved,
    .offers = [](const ScheduleConfig&) { return std::optional<std::string>(); },
    .policies = [] { return std::vector<std::string>{"flush"}; },
    .formula = zb_interleaved_formula,
    .peak_stash = zb_interleaved_stash,
    .formula_text =
        "idle P-1 slots per rank with F = I = W and M >= P; stash min(VM, (V-1)g+P) chunks "
        "until W, g = the largest group (ICLR'24, section 2, in PyTorch's interleaved order)",
    .chunks = kZbInterleavedChunks};

}  // namespace millrace::schedule_builtin
