// The cost of a plan's layer_splits; see profile_of_part in sim/split.h.
#include <algorithm>
#include <map>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include "millrace/sim/split.h"

namespace millrace {
namespace {

// The share of the largest of `parts` ranges.
double largest_tile_share(int64_t count, int parts) {
  count = std::max<int64_t>(count, 1);
  const int64_t largest = (count + parts - 1) / parts;
  return static_cast<double>(largest) / static_cast<double>(count);
}

class TileCosts {
 public:
  TileCosts(const Profile& profile, const Plan& plan, const Cluster& cluster)
      : profile_(profile),
        cluster_(cluster),
        link_(slowest_group_link(cluster, plan.split_parts)),
        devices_(static_cast<std::size_t>(plan.split_parts)) {
    std::iota(devices_.begin(), devices_.end(), 0);
    for (const LayerProfile& layer : profile.layers) {
      layers_[layer.name] = {.profile = &layer, .split = split_of(plan.layer_splits, layer.name)};
    }
    for (int stage = 0; stage < plan.num_stages(); ++stage) {
      for (const std::string& name : plan.stages[stage].layers) {
        layers_[name].stage = stage;
      }
    }
    for (const ProfileEdge& edge : profile.edges) {
      Placed& from = layers_.at(edge.from);
      Placed& to = layers_.at(edge.to);
      from.gathers = from.gathers || to.split.tiles() == 1 || to.stage != from.stage;
      to.producers.push_back(&from);
    }
    layers_.at(profile.layers.back().name).gathers = true;
  }

  void apply(LayerProfile& layer) const {
    const Placed& placed = layers_.at(layer.name);
    const LayerSplit& degrees = placed.split;
    if (degrees.tiles() == 1) {
      return;
    }
    const double factor =
        layer.time_factor(largest_tile_share(profile_.samples_per_microbatch, degrees.samples) *
                          largest_tile_share(layer.tiles.most_rows, degrees.rows));
    const bool has_input_gradient = layer.input_gradient_s > 0;
    layer.forward_s *= factor;
    layer.input_gradient_s *= factor;
    layer.weight_gradient_s *= factor;
    if (layer.parameter_bytes > 0) {
      layer.weight_gradient_s +=
          cluster_.all_reduce_s(devices_, static_cast<double>(layer.parameter_bytes));
    }
    layer.forward_s += placed.gathers ? gather_s(*placed.profile, degrees) : 0;
    for (const Placed* from : placed.producers) {
      const bool is_whole = from->gathers || from->split.tiles() == 1;
      const double seconds = is_whole ? gather_s(*from->profile, degrees) : move_s(*from, placed);
      layer.forward_s += is_whole ? 0 : seconds;
      layer.input_gradient_s += has_input_gradient ? seconds : 0;
    }
  }

 private:
  struct Placed {
    const LayerProfile* profile = nullptr;
    LayerSplit split{};
    int stage = 0;
    bool gathers = false;  // its output, if it has tiles
    std::vector<const Placed*> producers{};
  };

  // Every tile of the producer's output, or of its gradient, goes to all other ranks.
  double gather_s(const LayerProfile& producer, const LayerSplit& degrees) const {
    return link_.seconds(static_cast<double>(producer.output_bytes) / degrees.tiles() *
                         static_cast<double>(devices_.size() - 1));
  }

  // Between equal tilings only halos move. Otherwise a whole tile is counted.
  double move_s(const Placed& from, const Placed& to) const {
    const auto bytes = static_cast<double>(from.profile->output_bytes);
    if (from.split != to.split) {
      return link_.seconds(bytes / std::min(from.split.tiles(), to.split.tiles()));
    }
    const int64_t halo_rows = to.split.rows > 1 ? to.profile->tiles.halo_rows : 0;
    return halo_rows == 0
               ? 0
               : link_.seconds(bytes / to.split.samples * static_cast<double>(halo_rows) /
                               static_cast<double>(from.profile->tiles.most_rows));
  }

  const Profile& profile_;
  const Cluster& cluster_;
  GroupLink link_;
  std::vector<int> devices_;
  std::map<std::string, Placed> layers_;
};

}  // namespace

Profile profile_of_part(const Profile& profile, const Plan& plan, const Cluster& cluster) {
  if (plan.has_mixed_degrees()) {
    return profile_of_mixed_degrees(profile, plan, cluster);
  }
  if (plan.layer_splits.empty()) {
    return profile_of_part(profile, plan.split_parts, cluster);
  }
  Profile by_channels = profile;
  for (LayerProfile& layer : by_channels.layers) {
    layer.block = {};
    layer.most_parts = split_of(plan.layer_splits, layer.name).channels;
  }
  Profile part = profile_of_part(by_channels, plan.split_parts, cluster);
  const TileCosts costs(profile, plan, cluster);
  for (LayerProfile& layer : part.layers) {
    costs.apply(layer);
    layer.tiles = {};
  }
  return part;
}

}  // namespace millrace
