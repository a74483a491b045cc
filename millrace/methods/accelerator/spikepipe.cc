#include "millrace/methods/accelerator/spikepipe.h"

#include <algorithm>
#include <numeric>
#include <optional>
#include <tuple>
#include <utility>

#include "millrace/base/error.h"

namespace millrace::accelerator {
namespace {

struct MovableTasks {
  bool errors = false;            // to the previous stage
  bool weight_gradients = false;  // anywhere, so they add nothing to a stage's load
};

// Every stage takes as many tasks as fit into `limit` cycles. Nothing if a layer does not fit.
std::optional<StageCuts> pack_stages(const std::vector<LayerTasks>& layers, MovableTasks movable,
                                     int64_t limit) {
  StageCuts cuts;
  int64_t load = 0;
  for (const LayerTasks& layer : layers) {
    const int64_t own =
        layer.forward_cycles + (movable.weight_gradients ? 0 : layer.weight_gradient_cycles);
    load += layer.error_cycles;
    if (cuts.empty() || load + own <= limit) {
      cuts.push_back(StageCut::kNone);
      load += own;
    } else if (movable.errors && load <= limit) {
      cuts.push_back(StageCut::kOutputGradient);
      load = own;
    } else {
      cuts.push_back(StageCut::kInputGradient);
      load = layer.error_cycles + own;
    }
    if (load > limit) {
      return std::nullopt;
    }
  }
  return cuts;
}

// At most `count` stages, whose slowest is as fast as possible.
StageCuts balance_stages(const std::vector<LayerTasks>& layers, MovableTasks movable, int count) {
  int64_t low = 0;
  int64_t high = 0;
  for (const LayerTasks& layer : layers) {
    high += layer.forward_cycles + layer.error_cycles + layer.weight_gradient_cycles;
  }
  while (low < high) {
    const int64_t middle = std::midpoint(low, high);
    const std::optional<StageCuts> cuts = pack_stages(layers, movable, middle);
    if (cuts.has_value() && count_stages(*cuts) <= count) {
      high = middle;
    } else {
      low = middle + 1;
    }
  }
  return pack_stages(layers, movable, low).value();
}

// Keeps the best mapping of the cuts that it has tried, starting with the baseline.
class StageCutSearch {
 public:
  StageCutSearch(const std::vector<LayerTasks>& layers, int processors, double traffic_limit)
      : layers_(layers),
        processors_(processors),
        traffic_limit_(traffic_limit),
        cuts_(balance_stages(layers, {}, processors)),
        baseline_(keep_weight_gradients(layers, cuts_)),
        best_(baseline_) {}

  // Local search: adds, removes or changes one cut, or moves it by one layer, while that helps.
  const TaskMapping& descend() {
    for (bool improved = true; improved;) {
      improved = false;
      for (std::size_t l = 1; l < layers_.size(); ++l) {
        for (const StageCut cut :
             {StageCut::kNone, StageCut::kInputGradient, StageCut::kOutputGradient}) {
          for (const std::size_t removed : {l, l - 1, std::min(l + 1, layers_.size() - 1)}) {
            StageCuts cuts = cuts_;
            cuts[removed] = StageCut::kNone;
            cuts[l] = cut;
            improved |= cuts != cuts_ && try_cuts(cuts);
          }
        }
      }
    }
    return best_;
  }

  bool try_cuts(const StageCuts& cuts) {
    if (count_stages(cuts) > processors_) {
      return false;
    }
    const bool kept = offer(keep_weight_gradients(layers_, cuts), cuts);
    return offer(spread_weight_gradients(layers_, cuts, processors_), cuts) || kept;
  }

 private:
  bool offer(TaskMapping found, const StageCuts& cuts) {
    if (std::tie(found.period_cycles, found.link_bytes) >=
            std::tie(best_.period_cycles, best_.link_bytes) ||
        extra_traffic(layers_, baseline_, found) > traffic_limit_) {
      return false;
    }
    best_ = std::move(found);
    cuts_ = cuts;
    return true;
  }

  const std::vector<LayerTasks>& layers_;
  int processors_;
  double traffic_limit_;
  StageCuts cuts_;  // of best_
  TaskMapping baseline_;
  TaskMapping best_;
};

}  // namespace

TaskMapping map_whole_layers(const std::vector<LayerTasks>& layers, int processors) {
  MILLRACE_CHECK(!layers.empty() && processors >= 1);
  return keep_weight_gradients(layers, balance_stages(layers, {}, processors));
}

TaskMapping map_spikepipe(const std::vector<LayerTasks>& layers, int processors,
                          double traffic_limit) {
  MILLRACE_CHECK(!layers.empty() && processors >= 1 && traffic_limit >= 0);
  StageCutSearch search(layers, processors, traffic_limit);
  // Fewer stages leave processors free for weight gradients.
  for (int count = 1; count <= std::min<int64_t>(processors, std::ssize(layers)); ++count) {
    for (const bool errors : {false, true}) {
      for (const bool weight_gradients : {false, true}) {
        search.try_cuts(balance_stages(layers, {errors, weight_gradients}, count));
      }
    }
  }
  return search.descend();
}

double extra_traffic(const std::vector<LayerTasks>& layers, const TaskMapping& baseline,
                     const TaskMapping& mapping) {
  double bytes = baseline.link_bytes;
  for (const LayerTasks& layer : layers) {
    bytes += layer.memory_bytes;
  }
  return (mapping.link_bytes - baseline.link_bytes) / bytes;
}

}  // namespace millrace::accelerator
