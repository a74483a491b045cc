#include "millrace/planning/planner/memory/shortage.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>

#include "millrace/base/counted.h"
#include "millrace/base/text.h"
#include "millrace/planning/planner/internal/requests.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/planner/memory/search.h"

namespace millrace::internal {
namespace {

// Empty if the request's restrictions are not what stands in the way.
std::string advice_on_settings(PlanRequest request, const std::vector<Plan>& seeds,
                               bool moves_layers) {
  if (moves_layers && !request.stages && request.replicas.empty() && !request.straight &&
      !request.microbatches && !request.recompute && !request.shard) {
    return "";
  }
  request.stages.reset();
  request.replicas.clear();
  request.straight = false;
  request.microbatches.reset();
  request.recompute.reset();
  request.shard.reset();
  MemorySearch search(request, seeds, true);
  return search.find_any()
             ? fmt::format("; other settings fit: {}", memory_settings(search.find_fastest().plan))
             : "";
}

// Tries twice, four and eight times the workers, each with the memory of the smallest device.
std::string advice_on_workers(const PlanRequest& request, const std::vector<Plan>& seeds) {
  constexpr int kMaxFactor = 8;
  constexpr int kMaxWorkers = 64;  // beyond that, the answer takes seconds
  for (int workers = 2 * request.workers;
       workers <= std::min(kMaxFactor * request.workers, kMaxWorkers); workers *= 2) {
    Cluster cluster = free_cluster(workers);
    cluster.memory_bytes = request.cluster.memory_bytes;
    PlanRequest larger = on_cluster(request, cluster);
    larger.workers = workers;
    larger.run = without_placement(request.run);
    if (MemorySearch(larger, seeds, true).find_any()) {
      return fmt::format("; {} with {} each would do", counted(workers, "worker"),
                         format_bytes(cluster.memory_bytes));
    }
  }
  return "";
}

}  // namespace

std::string memory_settings(const Plan& plan) {
  std::vector<std::size_t> replicas;
  for (const PlanStage& stage : plan.stages) {
    replicas.push_back(static_cast<std::size_t>(plan.replicas_of(stage)));
  }
  const bool equal = std::ranges::count(replicas, replicas.front()) == std::ssize(replicas);
  return fmt::format(
      R"(stages = {}, replicas = {}, microbatches = {}, shard = "{}", recompute = "{}")",
      plan.num_stages(),
      equal ? fmt::format("{}", replicas.front()) : fmt::format("[{}]", fmt::join(replicas, ", ")),
      plan.microbatches, to_string(plan.shard), to_string(plan.recompute));
}

Error nothing_fits(const Plan& smallest, const PlanRequest& request, const std::vector<Plan>& seeds,
                   bool moves_layers) {
  const int64_t bytes = std::ranges::max(smallest.memory, {}, &MemoryUse::total).total();
  std::string advice = advice_on_settings(request, seeds, moves_layers);
  if (advice.empty() && moves_layers) {
    advice = advice_on_workers(request, seeds);
  }
  return Error(
      ErrorCode::kInvalidArgument,
      fmt::format("no plan on {} worker{} fits in memory. The smallest found has {} under "
                  "schedule {}; its {}. It needs memory_bytes = {}{}",
                  request.workers, request.workers == 1 ? "" : "s", memory_settings(smallest),
                  smallest.schedule, *memory_shortage(smallest.memory, request.cluster), bytes,
                  advice.empty() ? "; use more workers or a smaller batch" : advice));
}

}  // namespace millrace::internal
