#include "millrace/runtime/profiler/fixed_costs.h"

#include <algorithm>

namespace millrace {

Profile with_fixed_costs(Profile profile) {
  constexpr double kFurtherThreadSpeed = 0.7;
  constexpr double kGpuSpeed = 200;
  constexpr double kFlopsPerS = 4e10;
  constexpr double kBytesPerS = 5e9;
  constexpr double kSpread = 0.05;
  const bool is_gpu = std::ranges::any_of(
      profile.layers, [](const LayerProfile& layer) { return layer.launch_s > 0; });
  const double overhead_s = is_gpu ? 1e-6 : 1e-5;
  const double speed = is_gpu ? kGpuSpeed : 1 + kFurtherThreadSpeed * (profile.threads - 1);
  const auto seconds = [speed, overhead_s](double flops, int64_t bytes) {
    return overhead_s + (flops / kFlopsPerS + static_cast<double>(bytes) / kBytesPerS) / speed;
  };
  for (LayerProfile& layer : profile.layers) {
    layer.forward_s = seconds(layer.forward_flops, layer.output_bytes + layer.stash_bytes);
    layer.input_gradient_s = seconds(layer.input_gradient_flops, layer.stash_bytes);
    if (layer.parameter_bytes > 0) {
      layer.weight_gradient_s = seconds(layer.weight_gradient_flops, layer.parameter_bytes);
      layer.update_s = seconds(0, 2 * layer.parameter_bytes);
    }
    const double stretch = std::max(1.0, layer.launch_s / layer.compute_s());
    layer.forward_s *= stretch;
    layer.input_gradient_s *= stretch;
    layer.weight_gradient_s *= stretch;
    layer.forward_spread_s = kSpread * layer.forward_s;
  }
  return profile;
}

Cluster fixed_cluster(int workers, int processes, double link_delay_s) {
  const int threads = workers % processes == 0 ? workers / processes : 1;
  Cluster cluster;
  if (threads > 1 || processes == 1) {
    NetworkLevel& inside = cluster.levels.emplace_back();
    inside.size = threads;
    inside.bandwidth_bytes_per_s = 5e9;
    inside.latency_s = 5e-6;
  }
  if (processes > 1) {
    NetworkLevel& between = cluster.levels.emplace_back();
    between.size = workers / threads;
    between.bandwidth_bytes_per_s = 1e9;
    between.latency_s = 1e-4 + link_delay_s;
  }
  return cluster;
}

}  // namespace millrace
