// Branch parallelism: the independent branches of a layer graph run at once on separate ranks.
//
// The graph is read as a trunk, which may be empty, then branches, then the layers that join them.
// A branch begins with a layer that takes only the trunk's output or the model's input. Each rank
// gets consecutive branches. Layers that depend on the same range of ranks form a stage on the last
// rank of that range, so a chain of joins passes one tensor from each rank to the next.
#include <algorithm>
#include <limits>
#include <map>
#include <numeric>
#include <string_view>
#include <utility>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/planning/planner/planner.h"
#include "millrace/planning/schedule/branch_schedule.h"

namespace millrace::builtin_planners {
namespace {

using LayerProducers = std::vector<std::vector<int>>;  // by layer; without the model's input

// The first and the last branch that a layer depends on.
struct BranchSpan {
  int first = std::numeric_limits<int>::max();
  int last = -1;
  bool is_trunk() const { return last < 0; }
};

struct GraphFork {
  int num_branches = 1;
  std::vector<BranchSpan> spans;  // by layer
  double overlap_s = 0;           // that running all branches at once saves
};

LayerProducers producers_by_layer(const Profile& profile) {
  std::map<std::string_view, int> index_of;
  for (int l = 0; l < std::ssize(profile.layers); ++l) {
    index_of[profile.layers[l].name] = l;
  }
  LayerProducers producers(profile.layers.size());
  for (const ProfileEdge& edge : profile.edges) {
    producers[index_of.at(edge.to)].push_back(index_of.at(edge.from));
  }
  return producers;
}

// The numbers of leading layers after which several branches begin, descending. All later layers
// depend on such a trunk, and only on its last layer.
std::vector<int> trunk_sizes(const LayerProducers& producers) {
  std::vector<int> sizes;
  std::vector<int> num_beginning(producers.size());  // by the size of their trunk
  int earliest = std::numeric_limits<int>::max();    // producer of any layer from `size` on
  for (int size = static_cast<int>(producers.size()) - 1; size >= 0; --size) {
    const auto [first, last] = producers[size].empty() ? std::ranges::minmax({-1, -1})
                                                       : std::ranges::minmax(producers[size]);
    earliest = std::min(earliest, first);
    num_beginning[first + 1] += first == last ? 1 : 0;
    if (earliest == size - 1 && num_beginning[size] > 1) {
      sizes.push_back(size);
    }
  }
  return sizes;
}

GraphFork fork_after(int trunk_size, const LayerProducers& producers, const Profile& profile) {
  std::vector<BranchSpan> spans(producers.size());
  std::vector<double> branch_s;
  for (int l = trunk_size; l < std::ssize(producers); ++l) {
    BranchSpan& span = spans[l];
    for (const int producer : producers[l]) {
      span = {std::min(span.first, spans[producer].first),
              std::max(span.last, spans[producer].last)};
    }
    if (span.is_trunk()) {
      span.first = span.last = static_cast<int>(branch_s.size());
      branch_s.push_back(0);
    }
    if (span.first == span.last) {
      branch_s[span.first] += profile.layers[l].compute_s();
    }
  }
  const double total_s = std::accumulate(branch_s.begin(), branch_s.end(), 0.0);
  return {.num_branches = static_cast<int>(branch_s.size()),
          .spans = std::move(spans),
          .overlap_s = total_s - std::ranges::max(branch_s)};
}

// The fork that saves most time. A graph without one is all trunk.
GraphFork best_fork(const Profile& profile) {
  const LayerProducers producers = producers_by_layer(profile);
  GraphFork best{.spans = std::vector<BranchSpan>(producers.size())};
  for (const int size : trunk_sizes(producers)) {
    GraphFork candidate = fork_after(size, producers, profile);
    if (candidate.overlap_s >= best.overlap_s) {
      best = std::move(candidate);
    }
  }
  return best;
}

int branch_replicas(const PlanRequest& request) {
  if (request.stages || request.replicas.size() > 1) {
    throw Error(ErrorCode::kInvalidArgument,
                "planner `branches` takes its stages from the model's branches; remove stages, and "
                "give at most one number of replicas");
  }
  return request.replicas.empty() ? 1 : request.replicas.front();
}

}  // namespace

Plan branches(const PlanRequest& request) {
  const int replicas = branch_replicas(request);
  const GraphFork chosen = best_fork(request.profile);
  const int num_ranks = std::min(chosen.num_branches, request.workers / replicas);
  const auto rank_of = [&](int branch) {
    return static_cast<int>(int64_t{branch} * num_ranks / chosen.num_branches);
  };
  // By the number of ranks that a stage depends on, then its own rank. No edge leads back in this
  // order.
  std::map<std::pair<int, int>, std::vector<std::string>> layers_of_stage;
  for (std::size_t l = 0; l < chosen.spans.size(); ++l) {
    const BranchSpan& span = chosen.spans[l];
    std::pair<int, int> stage{0, 0};
    if (!span.is_trunk() && num_ranks > 1) {
      stage = {rank_of(span.last) - rank_of(span.first) + 1, rank_of(span.last)};
    }
    layers_of_stage[stage].push_back(request.profile.layers[l].name);
  }
  Plan plan;
  plan.schedule = kBranchSchedule;
  for (auto& [key, layers] : layers_of_stage) {
    PlanStage& stage = plan.stages.emplace_back();
    stage.layers = std::move(layers);
    for (int replica = 0; replica < replicas; ++replica) {
      stage.ranks.push_back(replica * num_ranks + key.second);
    }
  }
  return plan;
}

}  // namespace millrace::builtin_planners
