#include "millrace/methods/ppll/torch/ppll_planning.h"

#include <algorithm>

namespace millrace::internal {

Plan ppll_plan(const Model& model, const RunConfig& config) {
  const int64_t blocks = 1 + std::ranges::count_if(model.layers, &Layer::has_local_loss);
  const int64_t stages =
      std::min<int64_t>(config.parallel.stages.value_or(config.parallel.workers), blocks);
  Plan plan;
  plan.planner = kPpllSchedule;
  plan.workers = config.parallel.workers;
  plan.queue_depth = config.train.local.value().queue_depth.value_or(kDefaultQueueDepth);
  for (int rank = 0; rank < stages; ++rank) {
    plan.stages.push_back({.layers = {}, .ranks = {rank}});
  }
  int64_t block = 0;
  for (const LayerPtr& layer : model.layers) {
    plan.stages[static_cast<std::size_t>(block * stages / blocks)].layers.push_back(layer->name());
    block += layer->has_local_loss() ? 1 : 0;
  }
  return plan;
}

}  // namespace millrace::internal
