#include "millrace/planning/planner/memory/fit.h"

#include <fmt/format.h>

#include <limits>

#include "millrace/base/text.h"
#include "millrace/planning/planner/internal/given_stages.h"
#include "millrace/planning/planner/internal/search_size.h"
#include "millrace/planning/planner/memory/search.h"
#include "millrace/planning/planner/memory/shortage.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace {

Cluster without_memory_limit(Cluster cluster) {
  cluster.set_memory({std::numeric_limits<double>::max()});
  return cluster;
}

std::optional<std::string> memory_shortage(const std::vector<MemoryUse>& memory,
                                           const Cluster& cluster) {
  std::optional<std::string> text;
  double worst = 0;
  for (int rank = 0; rank < std::ssize(memory); ++rank) {
    const auto bytes = static_cast<double>(memory[static_cast<std::size_t>(rank)].total());
    const double limit = cluster.memory_of(rank);
    if (bytes > limit && bytes / limit > worst) {
      worst = bytes / limit;
      text = fmt::format("rank {} needs {} and has {}", rank, format_bytes(bytes),
                         format_bytes(limit));
    }
  }
  return text;
}

bool is_memory_shortage(const Error& error) {
  return error.message().starts_with("no plan on ") &&
         error.message().find(" fits in memory") != std::string::npos;
}

Plan fit_memory(const Plan& plan, const PlanRequest& request, bool moves_layers) {
  const std::optional<SimulatedPlan> first = PlanRanking(request).try_plan(plan);
  if (!first || first->fits()) {
    return plan;  // one that cannot run is reported by whoever runs it
  }
  internal::MemorySearch search(request, {plan}, moves_layers);
  search.consider(plan);
  // The search has a budget, which might run out before it reaches data parallelism.
  if (const std::optional<Plan> layout = internal::data_parallel_layout(request);
      layout && moves_layers && plan.split_parts == 1 &&
      request.workers <= internal::kAlwaysSearchedWorkers &&
      find_schedule(plan.schedule).builtin->deals) {
    Plan replicated = plan;
    replicated.workers = request.workers;
    replicated.stages = layout->stages;
    if (const auto trial = PlanRanking(request).try_plan(replicated); trial && trial->fits()) {
      search.consider(replicated);
    }
  }
  if (!search.find_any()) {
    throw internal::nothing_fits(search.smallest()->plan, request, {plan}, moves_layers);
  }
  Plan fitted = search.find_fastest().plan;
  fitted.memory.clear();
  if (fitted.stages != plan.stages) {
    fitted.minibatch_s = pipedream_minibatch_s(fitted, request.profile, request.cluster);
    fitted.objective_s = fitted.minibatch_s;
  }
  fitted.notes = {fmt::format("to fit in memory, the plan has {}; with {}, {}",
                              internal::memory_settings(fitted), internal::memory_settings(plan),
                              *memory_shortage(first->plan.memory, request.cluster))};
  if (fitted.stages != plan.stages && fitted.num_stages() == plan.num_stages()) {
    fitted.notes.front() += "; layers were moved between the stages";
  }
  return fitted;
}

}  // namespace millrace
