// DualPipeV: DualPipe cut in half. Each rank holds two stages in a V shape, and alternates the
// forward pass of one with the backward pass of the other. Sources: "DeepSeek-V3 Technical Report"
// (DeepSeek-AI, 2024), section 3.2.1, and the order of ScheduleDualPipeV in
// torch.distributed.pipelining.
//
// The original overlaps each such pair of passes, to hide the all-to-all of expert parallelism.
// Here they run in turn. Its full backward passes are an I and a W here, so that the input gradient
// is sent before the weight gradient is computed.
#include <algorithm>
#include <queue>

#include "millrace/planning/schedule/internal/builtins.h"

namespace millrace::schedule_builtin {
namespace {

constexpr int kDualpipeChunks = 2;

// One rank's order for at least 2P microbatches.
class DualpipeOrder {
 public:
  DualpipeOrder(ActionList& list, int num_ranks, int rank)
      : order_(list),
        down_(rank),
        up_(2 * num_ranks - 1 - rank),
        ranks_so_far_(rank + 1),
        later_ranks_(num_ranks - 1 - rank) {}

  void write(int num_microbatches) {
    warm_up();
    while (order_.num(ActionKind::kForward, up_) < num_microbatches) {
      if (order_.num(ActionKind::kForward, down_) < num_microbatches) {
        forward(down_);
      }
      backward(up_);
      forward(up_);
      backward(down_);
    }
    cool_down();
  }

 private:
  void warm_up() {
    for (int i = 0; i < 2 * later_ranks_; ++i) {
      forward(down_);
    }
    for (int i = 0; i < ranks_so_far_; ++i) {
      forward(down_);
      forward(up_);
    }
    for (int i = 0; i < later_ranks_; ++i) {
      backward(up_);
      forward(up_);
    }
  }

  // The last backward passes defer their weight gradients, which then fill the waits of the drain.
  void cool_down() {
    for (int i = 0; i < 2 * ranks_so_far_; ++i) {
      input_gradient(i % 2 == 0 ? up_ : down_);
      if (i < ranks_so_far_) {
        weight_gradient();
      }
    }
    for (int i = 0; i < later_ranks_; ++i) {
      weight_gradient();
      input_gradient(down_);
    }
    while (!deferred_.empty()) {
      weight_gradient();
    }
  }

  void forward(int stage) { order_.next(ActionKind::kForward, stage); }
  void backward(int stage) {
    input_gradient(stage);
    weight_gradient();
  }
  void input_gradient(int stage) {
    order_.next(ActionKind::kInputGradient, stage);
    deferred_.push(stage);
  }
  void weight_gradient() {
    order_.next(ActionKind::kWeightGradient, deferred_.front());
    deferred_.pop();
  }

  internal::RankOrder order_;
  int down_;          // the rank's stage on the way to the last rank
  int up_;            // and on the way back
  int ranks_so_far_;  // including this one
  int later_ranks_;
  std::queue<int> deferred_;  // the stages of the weight gradients that are still to run
};

Schedule make_dualpipe(const ScheduleConfig& config) {
  Schedule schedule = internal::placed_schedule("dualpipe-v", config,
                                                internal::v_placement(config.num_ranks), true);
  // With fewer than 2P microbatches, take the order for 2P and leave out the others.
  const int written = std::max(config.num_microbatches, 2 * config.num_ranks);
  for (int rank = 0; rank < config.num_ranks; ++rank) {
    ActionList& list = schedule.period[static_cast<std::size_t>(rank)];
    DualpipeOrder(list, config.num_ranks, rank).write(written);
    std::erase_if(
        list, [&config](const Action& action) { return action.first >= config.num_microbatches; });
  }
  return schedule;
}

// Known for F = I = W.
std::optional<SlotFormula> dualpipe_formula(const ScheduleConfig& config, double f, double b) {
  if (b != 2 * f) {
    return std::nullopt;
  }
  const int p = config.num_ranks;
  const int m = config.num_microbatches;
  const int idle = m < p ? 4 * p - 2 - 2 * m : std::clamp(5 * p - 1 - 2 * m, p - 1, 2 * p - 2);
  return internal::slots_of_rank(config, 2 * m * (f + b), idle * f);
}

StashFormula dualpipe_stash(const ScheduleConfig& config) {
  const int p = config.num_ranks;
  const int m = config.num_microbatches;
  return {.ranks = std::vector<int>(static_cast<std::size_t>(p), std::min(2 * m, 2 * p + 1)),
          .exact = m >= 2 * p};
}

}  // namespace

const ScheduleBuiltin dualpipe_v = {
    .make = make_dualpipe,
    .offers =
        [](const ScheduleConfig& config) {
          return internal::refused_chunks(config, kDualpipeChunks);
        },
    .policies = [] { return std::vector<std::string>{"flush"}; },
    .formula = dualpipe_formula,
    .peak_stash = dualpipe_stash,
    .formula_text =
        "idle P-1 slots per rank with F = I = W and M >= 2P; stash at most min(2M, 2P+1) chunks "
        "until W (DeepSeek-V3, section 3.2.1, in PyTorch's order)",
    .chunks = kDualpipeChunks};

}  // namespace millrace::schedule_builtin
