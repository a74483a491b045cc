#include "millrace/planning/sim/split.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <map>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/core/registered.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/planning/sim/internal/part_time.h"

namespace millrace {
namespace {

// The slowest link among devices 0..parts-1, when all send at once.
struct GroupLink {
  double latency_s = 0;
  double second_per_byte = 0;
  double seconds(double bytes) const { return latency_s + bytes * second_per_byte; }
};

GroupLink slowest_group_link(const Cluster& cluster, int parts) {
  const Cluster shared = cluster_of_part(cluster, parts);
  GroupLink link;
  for (int a = 0; a < parts; ++a) {
    for (int b = a + 1; b < parts; ++b) {
      link.second_per_byte = std::max(link.second_per_byte, 1 / shared.bandwidth_between(a, b));
      link.latency_s = std::max(link.latency_s, cluster.latency_between(a, b));
    }
  }
  return link;
}

// One rank's share of the computation, and of `sharded_bytes` of the parameters.
void divide_layer(LayerProfile& layer, int64_t sharded_bytes, const internal::LayerPart& shard) {
  const int parts = shard.shards;
  const internal::PartTime time = internal::part_time(layer, shard);
  layer.forward_s = time.forward_s;
  layer.input_gradient_s = time.input_gradient_s;
  layer.weight_gradient_s = time.weight_gradient_s;
  layer.update_s /= parts;
  layer.parameter_bytes += (sharded_bytes + parts - 1) / parts - sharded_bytes;
}

}  // namespace

double gathers_per_pass(const LayerProfile& layer) {
  const bool recurrent = layer.kind == "lstm" && !layer.output_shape.empty();
  return recurrent ? std::max(1.0, static_cast<double>(layer.output_shape.front())) : 1;
}

Profile profile_of_part(const Profile& profile, int parts, const Cluster& cluster) {
  if (parts == 1) {
    return profile;
  }
  if (parts > cluster.num_devices()) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format(
            "tensor parallelism of degree {} needs that many devices, but the cluster has {}",
            parts, cluster.num_devices()));
  }
  std::vector<int> devices(static_cast<std::size_t>(parts));
  std::iota(devices.begin(), devices.end(), 0);
  const GroupLink link = slowest_group_link(cluster, parts);
  std::map<std::string, double> output_bytes;
  for (const LayerProfile& layer : profile.layers) {
    output_bytes[layer.name] = static_cast<double>(layer.output_bytes);
  }
  std::map<std::string, double> input_bytes;
  for (const ProfileEdge& edge : profile.edges) {
    input_bytes[edge.to] += output_bytes.at(edge.from);
  }
  const double copy_s_per_byte = internal::copy_s_per_byte(profile);
  Profile part = profile;
  for (LayerProfile& layer : part.layers) {
    const bool in_block = layer.is_in_block(parts);
    const BlockProfile block = std::exchange(layer.block, {});
    if (std::exchange(layer.most_parts, 1) < parts && !in_block) {
      continue;
    }
    // The first layer's input needs no gradient; a recurrent one's states do.
    const double input_s =
        layer.input_gradient_s > 0 ? cluster.all_reduce_s(devices, input_bytes[layer.name]) : 0;
    if (in_block) {
      divide_layer(layer, block.parameter_bytes, {.shards = parts});
      layer.forward_s += static_cast<double>(block.forward_all_reduces) *
                         cluster.all_reduce_s(devices, output_bytes[layer.name]);
      layer.input_gradient_s += static_cast<double>(block.backward_all_reduces) * input_s;
      layer.output_bytes /= block.shards_output ? parts : 1;
      continue;
    }
    divide_layer(layer, layer.parameter_bytes,
                 {.shards = parts,
                  .input_bytes = input_bytes[layer.name],
                  .gathered_bytes = output_bytes[layer.name],
                  .copy_s_per_byte = copy_s_per_byte});
    const double n = gathers_per_pass(layer);
    const double bytes = static_cast<double>(layer.output_bytes) / n;
    const double others = static_cast<double>(parts - 1) / parts;
    layer.forward_s += n * link.seconds(bytes * others);
    layer.input_gradient_s =
        layer.input_gradient_s + input_s + (n - 1) * cluster.all_reduce_s(devices, bytes);
  }
  return part;
}

#define LAYER_SPLIT_COST(symbol) Profile symbol(const Profile&, const Plan&, const Cluster&);
#include "millrace/methods/registered.def"
#undef LAYER_SPLIT_COST

Profile profile_of_part(const Profile& profile, const Plan& plan, const Cluster& cluster) {
  if (plan.has_mixed_degrees()) {
    return profile_of_mixed_degrees(profile, plan, cluster);
  }
  if (plan.layer_splits.empty()) {
    return profile_of_part(profile, plan.split_parts, cluster);
  }
  const std::initializer_list<Profile (*)(const Profile&, const Plan&, const Cluster&)> costs = {
#define LAYER_SPLIT_COST(symbol) symbol,
#include "millrace/methods/registered.def"
#undef LAYER_SPLIT_COST
  };
  return first_registered(costs, "splitting single layers or sequences")(profile, plan, cluster);
}

Profile profile_of_mixed_degrees(const Profile& profile, const Plan& plan, const Cluster& cluster) {
  std::map<int, Profile> of_degree;
  Profile part = profile;
  for (const PlanStage& stage : plan.stages) {
    const int degree = plan.parts_of(stage);
    if (!of_degree.contains(degree)) {
      of_degree.emplace(degree, profile_of_part(profile, degree, cluster));
    }
    for (std::size_t l = 0; l < part.layers.size(); ++l) {
      if (std::ranges::count(stage.layers, part.layers[l].name) > 0) {
        part.layers[l] = of_degree.at(degree).layers[l];
      }
    }
  }
  return part;
}

Cluster cluster_of_part(Cluster cluster, int parts) {
  int devices = 1;  // behind one link of the level
  for (NetworkLevel& level : cluster.levels) {
    const int sharing = std::min(parts, devices);
    level.bandwidth_bytes_per_s /= sharing;
    if (level.all_reduce_bandwidth_bytes_per_s) {
      *level.all_reduce_bandwidth_bytes_per_s /= sharing;
    }
    devices *= level.size;
  }
  std::vector<double>& speeds = cluster.relative_speed;
  for (auto first = speeds.begin(); speeds.end() - first >= parts; first += parts) {
    const double slowest = *std::min_element(first, first + parts);
    std::fill_n(first, parts, slowest);
  }
  return cluster;
}

Cluster cluster_of_replicas(const Cluster& cluster, int parts) {
  Cluster result = cluster_of_part(cluster, parts);
  int devices = 1;
  int replicas = 1;  // in a component of the level below
  for (NetworkLevel& level : result.levels) {
    devices *= level.size;
    const bool holds_whole = devices % parts == 0 || &level == &result.levels.back();
    level.size = holds_whole ? std::max(1, devices / parts / replicas) : 1;
    replicas *= level.size;
  }
  if (cluster.relative_speed.size() > 1) {
    std::vector<double>& speeds = result.relative_speed;
    for (std::size_t r = 0; r < static_cast<std::size_t>(replicas); ++r) {
      speeds[r] = speeds[r * static_cast<std::size_t>(parts)];
    }
    speeds.resize(static_cast<std::size_t>(replicas));
  }
  if (!cluster.device_memory_bytes.empty()) {
    std::vector<double> memory(static_cast<std::size_t>(replicas),
                               std::numeric_limits<double>::max());
    for (int device = 0; device < std::min(replicas * parts, cluster.num_devices()); ++device) {
      double& least = memory[static_cast<std::size_t>(device / parts)];
      least = std::min(least, cluster.memory_of(device));
    }
    result.set_memory(std::move(memory));
  }
  std::erase_if(result.links, [&](const LinkOverride& link) {
    return link.from % parts != 0 || link.to % parts != 0 ||
           std::max(link.from, link.to) / parts >= replicas;
  });
  for (LinkOverride& link : result.links) {
    link.from /= parts;
    link.to /= parts;
  }
  return result;
}

void spread_over_parts(Simulation& simulation, const Plan& plan) {
  const std::vector<std::vector<int>> ranks = ranks_of_parts(plan);
  for (std::size_t rank = 0; rank < simulation.ranks.size(); ++rank) {
    for (std::size_t part = 1; part < ranks.size(); ++part) {
      if (ranks[part][rank] < 0 || std::cmp_equal(ranks[part][rank], rank)) {
        break;  // not a first part, or its stage has no more parts
      }
      const auto other = static_cast<std::size_t>(ranks[part][rank]);
      simulation.ranks[other] = simulation.ranks[rank];
      simulation.memory[other] = simulation.memory[rank];
      RankTrace& trace = simulation.trace.ranks[other];
      trace = simulation.trace.ranks[rank];
      trace.rank = static_cast<int>(other);
      for (TraceEvent& event : trace.events) {
        if (event.action.peer != kNone) {
          event.action.peer = ranks[part][static_cast<std::size_t>(event.action.peer)];
        }
      }
    }
  }
  simulation.total_slots *= plan.split_parts;
  simulation.idle_slots *= plan.split_parts;
  if (plan.has_mixed_degrees() && simulation.window_s > 0) {
    simulation.idle_slots = simulation.total_slots = plan.num_used_ranks() * simulation.window_s;
    for (const RankSimulation& rank : simulation.ranks) {
      simulation.idle_slots -= rank.busy_s;
    }
    simulation.bubble_fraction = simulation.idle_slots / simulation.total_slots;
  }
}

}  // namespace millrace
