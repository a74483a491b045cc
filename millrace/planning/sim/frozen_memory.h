// How frozen weights count towards the memory of a plan's ranks.
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <ranges>
#include <vector>

#include "millrace/planning/sim/simulate.h"

namespace millrace {

// A layer's frozen_bytes without those that an earlier layer reads too. For sums over many ranges
// of layers, which are then lower bounds of total_frozen_bytes().
inline int64_t first_read_frozen_bytes(const LayerProfile& layer) {
  int64_t bytes = layer.frozen_bytes;
  for (const SharedFrozenBytes& shared : layer.shared_frozen) {
    bytes -= shared.bytes;
  }
  return bytes;
}

// Replicas that are threads of one process read one copy of their stage's frozen weights, and each
// counts its share. Returns the fewest that share a copy.
inline int64_t frozen_weight_sharers(const PlanStage& stage, const PlanSimulation& run) {
  if (!run.fuses_updates || std::ranges::max(stage.ranks) >= std::ssize(run.node_of_rank)) {
    return 1;
  }
  std::map<int, int64_t> by_node;
  for (const int rank : stage.ranks) {
    ++by_node[run.node_of_rank[static_cast<std::size_t>(rank)]];
  }
  return std::ranges::min(std::views::values(by_node));
}

// The part of MemoryUse::weight_bytes that a stage's frozen weights add to each of its ranks.
inline int64_t frozen_bytes_of_rank(const PlanStage& stage, const Profile& profile,
                                    const PlanSimulation& run) {
  std::vector<const LayerProfile*> layers;
  for (const LayerProfile& layer : profile.layers) {
    if (layer.frozen_bytes > 0 && std::ranges::count(stage.layers, layer.name) > 0) {
      layers.push_back(&layer);
    }
  }
  return total_frozen_bytes(layers) / frozen_weight_sharers(stage, run);
}

}  // namespace millrace
