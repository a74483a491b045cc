#include "millrace/methods/dflop/layouts.h"

#include <algorithm>
#include <cstddef>
#include <map>
#include <numeric>
#include <tuple>
#include <utility>

#include "millrace/planning/planner/internal/given_stages.h"
#include "millrace/planning/sim/split.h"

namespace millrace {
namespace {

constexpr std::size_t kDflopLayouts = 256;
constexpr int kDflopMostMicrobatches = 256;
constexpr int kDflopMaxDegree = 8;  // degrees are powers of two

using DflopStages = std::vector<DflopStage>;

int most_dflop_replicas(const DflopStages& stages) {
  return std::ranges::max(stages, {}, &DflopStage::replicas).replicas;
}

class DflopEnumeration {
 public:
  explicit DflopEnumeration(const PlanRequest& request)
      : request_(request), num_layers_(static_cast<int>(request.profile.layers.size())) {
    const int max_degree =
        request.splits && !request.straight ? std::min(kDflopMaxDegree, request.workers) : 1;
    for (int degree = 1; degree <= max_degree; degree *= 2) {
      profiles_.emplace(degree, profile_of_part(request.profile, degree, request.cluster));
    }
  }

  std::vector<DflopLayout> run(int encoder_layers) {
    for (int workers = request_.workers; workers >= 1 && layouts_.empty(); --workers) {
      enumerate(encoder_layers, workers);
    }
    keep_best();
    return std::move(layouts_);
  }

 private:
  void keep_best() {
    std::ranges::stable_sort(layouts_, {}, [](const DflopLayout& layout) {
      return std::pair(layout.too_large, layout.estimate_s);
    });
    layouts_.resize(std::min(layouts_.size(), kDflopLayouts));
  }

  // The layouts on exactly `workers` ranks.
  void enumerate(int encoder_layers, int workers) {
    if (encoder_layers == 0) {
      for (const DflopStages& whole : factorings(0, num_layers_, workers)) {
        add(whole);
      }
      return;
    }
    for (int encoder_ranks = 1; encoder_ranks < workers; ++encoder_ranks) {
      for (const DflopStages& encoder : factorings(0, encoder_layers, encoder_ranks)) {
        for (DflopStages& both : factorings(encoder_layers, num_layers_, workers - encoder_ranks)) {
          both.insert(both.begin(), encoder.begin(), encoder.end());
          add(both);
        }
      }
    }
  }

  bool can_split(int first, int end, int degree) const {
    const auto layers = request_.profile.layers.begin();
    return degree == 1 ||
           std::any_of(layers + first, layers + end,
                       [degree](const LayerProfile& layer) { return layer.can_split(degree); });
  }

  // Layers [first, end) as degree x stages x replicas = `ranks`.
  std::vector<DflopStages> factorings(int first, int end, int ranks) {
    std::vector<DflopStages> all;
    for (int degree = 1; profiles_.contains(degree) && can_split(first, end, degree); degree *= 2) {
      for (int depth = 1; depth <= std::min(ranks / degree, end - first); ++depth) {
        if (ranks % (degree * depth) != 0) {
          continue;
        }
        DflopStages& stages = all.emplace_back();
        for (const int stage_end : equal_time_ends(first, end, depth, degree)) {
          stages.push_back({stage_end, ranks / (degree * depth), degree});
        }
      }
    }
    return all;
  }

  const std::vector<int>& equal_time_ends(int first, int end, int stages, int degree) {
    std::vector<int>& ends = cuts_[{first, end, stages, degree}];
    if (ends.empty()) {
      const auto layers = profiles_.at(degree).layers.begin();
      Profile part;
      part.layers.assign(layers + first, layers + end);
      const Plan plan =
          find_planner("equal-time").make({part, request_.cluster, stages, stages, {}, true});
      for (const PlanStage& stage : plan.stages) {
        first += static_cast<int>(stage.layers.size());
        ends.push_back(first);
      }
    }
    return ends;
  }

  bool is_allowed(const DflopStages& stages) const {
    const std::vector<int>& asked = request_.replicas;
    const auto all_have = [&stages](int count) {
      return std::ranges::count(stages, count, &DflopStage::replicas) == std::ssize(stages);
    };
    return (!request_.stages || *request_.stages == std::ssize(stages)) &&
           (!request_.straight || all_have(1)) &&
           (asked.empty() ||
            (asked.size() == 1 ? all_have(asked.front())
                               : std::ranges::equal(stages, asked, {}, &DflopStage::replicas)));
  }

  // Adds the stages with each microbatch count 1, 2, 3, 4, 6, 8, 12, ... that the batch allows.
  void add(const DflopStages& stages) {
    if (!is_allowed(stages)) {
      return;
    }
    const int64_t samples = request_.profile.samples_per_microbatch / most_dflop_replicas(stages);
    const int64_t most =
        std::min<int64_t>(samples, request_.microbatches.value_or(kDflopMostMicrobatches));
    for (int m = request_.microbatches.value_or(1); m <= most;
         m += m < 4 ? 1 : m / (m % 3 == 0 ? 3 : 2)) {
      layouts_.push_back(estimated(stages, m));
    }
    if (layouts_.size() > 8 * kDflopLayouts) {
      keep_best();
    }
  }

  // Of one rank's weights, gradients and optimizer state, at least, per byte of its weights.
  double state_factor(double replicas) const {
    const double buffers = request_.run.optimizer_buffers;
    if (request_.shard.value_or(Shard::kNothing) != Shard::kNothing) {
      return (2 + buffers) / replicas;
    }
    return 2 + (request_.run.fuses_updates ? buffers / replicas : buffers);
  }

  DflopLayout estimated(const DflopStages& stages, int microbatches) const {
    DflopLayout layout{.stages = stages, .microbatches = microbatches};
    const double most_replicas = most_dflop_replicas(stages);
    const double share = 1 / (most_replicas * microbatches);
    const bool stashes = request_.recompute.value_or(Recompute::kNothing) == Recompute::kNothing;
    const auto depth = static_cast<int>(stages.size());
    double slowest_s = 0;
    double exchange_s = 0;
    int layer = 0;
    int rank = 0;
    for (int s = 0; s < depth; ++s) {
      const DflopStage& stage = stages[s];
      double stage_s = 0;
      double weight_bytes = 0;
      double stash_bytes = 0;
      for (; layer < stage.end; ++layer) {
        const LayerProfile& own = profiles_.at(stage.degree).layers[layer];
        stage_s += own.compute_s() * own.time_factor(share);
        weight_bytes += static_cast<double>(own.parameter_bytes);
        stash_bytes += stashes ? share * static_cast<double>(own.stash_bytes) : 0;
      }
      slowest_s = std::max(slowest_s, stage_s * most_replicas / stage.replicas);
      const double bytes = weight_bytes * state_factor(stage.replicas) +
                           stash_bytes * std::min(microbatches, depth - s);
      layout.too_large = layout.too_large || bytes > request_.cluster.memory_of(rank);
      const int end_rank = rank + stage.replicas * stage.degree;
      if (stage.replicas > 1) {
        const double sent_bytes = 2 * weight_bytes * (stage.replicas - 1) / stage.replicas;
        exchange_s = std::max(exchange_s,
                              sent_bytes / request_.cluster.bandwidth_between(rank, end_rank - 1));
      }
      rank = end_rank;
    }
    layout.estimate_s = (microbatches + depth - 1) * slowest_s + exchange_s;
    return layout;
  }

  const PlanRequest& request_;
  int num_layers_;
  std::map<int, Profile> profiles_;                                  // of one rank, by degree
  std::map<std::tuple<int, int, int, int>, std::vector<int>> cuts_;  // of equal_time_ends()
  std::vector<DflopLayout> layouts_;
};

}  // namespace

std::vector<DflopLayout> dflop_layouts(const PlanRequest& request, int encoder_layers) {
  return DflopEnumeration(request).run(encoder_layers);
}

Plan dflop_plan(const PlanRequest& request, const DflopLayout& layout) {
  std::vector<int> ends;
  std::vector<int> widths;
  for (const DflopStage& stage : layout.stages) {
    ends.push_back(stage.end);
    widths.push_back(stage.replicas * stage.degree);
  }
  Plan plan = internal::plan_of_runs(request.profile, ends, widths);
  plan.microbatches = layout.microbatches;
  plan.split_parts = std::ranges::max(layout.stages, {}, &DflopStage::degree).degree;
  int rank = 0;
  for (int degree = plan.split_parts; degree >= 1; degree /= 2) {
    for (std::size_t s = 0; s < plan.stages.size(); ++s) {
      if (layout.stages[s].degree == degree) {
        PlanStage& stage = plan.stages[s];
        stage.split_parts = degree < plan.split_parts ? degree : 0;
        std::iota(stage.ranks.begin(), stage.ranks.end(), rank);
        rank += widths[s];
      }
    }
  }
  internal::apply_request(request, plan);
  return plan;
}

}  // namespace millrace
