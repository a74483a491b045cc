#include "millrace/methods/replay/operator_fusion.h"

#include <algorithm>
#include <limits>
#include <map>
#include <set>
#include <utility>

namespace millrace {
namespace {

bool is_pointwise_layer(const LayerProfile& layer) {
  static const std::set<std::string> kinds = {"add", "subtract", "relu", "tanh", "gelu"};
  return kinds.contains(layer.kind);
}

// A converted layer is a whole block, whose operators are fused already.
bool is_fusable_layer(const LayerProfile& layer) {
  static const std::set<std::string> kinds = {"linear",     "conv2d",  "batch_norm2d",
                                              "layer_norm", "dropout", "max_pool2d"};
  return (is_pointwise_layer(layer) || kinds.contains(layer.kind)) &&
         layer.name.find_first_of(" \"\\") == std::string::npos;  // it goes into a setting
}

// Of one layer, or of a range that grows towards the model's input.
struct FusionCost {
  double forward_s = 0;
  double backward_s = 0;
  int64_t parameter_bytes = 0;
  bool has_buffers = false;

  double compute_s() const { return forward_s + backward_s; }
};

FusionCost shorter_passes(const FusionCost& a, const FusionCost& b) {
  return {std::min(a.forward_s, b.forward_s), std::min(a.backward_s, b.backward_s)};
}

bool should_fuse(const FusionCost& layer, const FusionCost& range, const FusionCost& saved,
                 const ReductionLine& reduction) {
  // A range keeps the operands of all its weight gradients at once, which must pay off.
  constexpr double kLeastGain = 0.02;
  const bool has_gradient = range.parameter_bytes > 0;
  if ((layer.has_buffers && range.has_buffers) ||
      saved.compute_s() <= (has_gradient ? kLeastGain * range.compute_s() : 0)) {
    return false;
  }
  return !has_gradient ||
         operator_fusion_is_sound(reduction.seconds(static_cast<double>(range.parameter_bytes)),
                                  range.backward_s, layer.backward_s,
                                  range.backward_s + layer.backward_s - saved.backward_s);
}

}  // namespace

std::vector<FusedLayers> choose_fused_layers(const Profile& profile,
                                             const std::vector<std::string>& layers, double samples,
                                             const ReductionLine& reduction) {
  const std::vector<LayerProfile>& all = profile.layers;
  std::vector<FusionCost> costs;
  FusionCost fixed{std::numeric_limits<double>::max(), std::numeric_limits<double>::max()};
  for (const LayerProfile& layer : all) {
    const double factor =
        layer.time_factor(samples / static_cast<double>(profile.samples_per_microbatch));
    costs.push_back({factor * layer.forward_s, factor * layer.backward_s(), layer.parameter_bytes,
                     layer.kind == "batch_norm2d"});
    fixed = shorter_passes(fixed, costs.back());
  }
  std::map<std::string, std::vector<std::string>> readers;
  for (const ProfileEdge& edge : profile.edges) {
    readers[edge.from].push_back(edge.to);
  }
  const std::set<std::string> here(layers.begin(), layers.end());
  const auto is_candidate = [&](std::size_t l) {
    return here.contains(all[l].name) && is_fusable_layer(all[l]);
  };
  const auto can_prepend = [&](std::size_t l) {
    return l > 0 && is_candidate(l) && is_candidate(l - 1) &&
           readers[all[l - 1].name] == std::vector<std::string>{all[l].name};
  };

  std::vector<FusedLayers> chosen;
  for (std::size_t l = all.size(); l-- > 0;) {  // in the order of the backward pass
    FusedLayers fused{"", all[l].name};
    for (FusionCost range = costs[l]; can_prepend(l); --l) {
      const FusionCost& before = costs[l - 1];
      const bool chains = is_pointwise_layer(all[l - 1]) && is_pointwise_layer(all[l]);
      const FusionCost saved = chains ? shorter_passes(before, costs[l]) : fixed;
      if (!should_fuse(before, range, saved, reduction)) {
        break;
      }
      range.forward_s += before.forward_s - saved.forward_s;
      range.backward_s += before.backward_s - saved.backward_s;
      range.parameter_bytes += before.parameter_bytes;
      range.has_buffers = range.has_buffers || before.has_buffers;
      fused.first = all[l - 1].name;
      fused.saved_s += saved.compute_s();
    }
    if (!fused.first.empty()) {
      chosen.push_back(std::move(fused));
    }
  }
  std::reverse(chosen.begin(), chosen.end());
  return chosen;
}

}  // namespace millrace
