#include "millrace/model/convert/row_balance.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "millrace/core/run_config.h"
#include "millrace/device/copies.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/exec/shared_graph.h"

namespace millrace {
namespace {

constexpr double kLeastBalancingGain = 1.02;

// Element i estimates the FLOPs of the samples before sample i, by each layer's largest set of live
// rows. That counts equal rows in full, as it must if their samples are in different microbatches.
// `least` gets the same for all samples, by the smallest sets.
std::vector<double> cumulative_row_loads(const Model& model, const Batch& whole,
                                         double* least = nullptr) {
  const int64_t samples = whole.samples();
  Tensors inputs = microbatch_of(model, whole, 0, samples).inputs();
  std::ranges::transform(inputs, inputs.begin(), on_host);
  std::vector<double> loads(samples + 1);
  const internal::SharedResults shared;
  for (const LayerPtr& layer : model.layers) {
    const auto* graph = dynamic_cast<const GraphLayer*>(layer.get());
    if (graph == nullptr) {
      continue;
    }
    const Tensors masks = graph->live_rows(inputs);
    const double flops = layer->forward_flops({});
    for (int64_t sample = 0; sample < samples; ++sample) {
      std::vector<double> shares(masks.empty() ? 1 : 0, 1.0);
      for (const at::Tensor& mask : masks) {
        const int64_t rows = mask.numel() / samples;
        const bool* first = mask.const_data_ptr<bool>() + sample * rows;
        shares.push_back(static_cast<double>(std::count(first, first + rows, true)) /
                         static_cast<double>(std::max<int64_t>(1, rows)));
      }
      loads[sample + 1] += flops * std::ranges::max(shares);
      if (least != nullptr) {
        *least += flops * std::ranges::min(shares);
      }
    }
  }
  std::partial_sum(loads.begin(), loads.end(), loads.begin());
  return loads;
}

double largest_row_load(const std::vector<double>& cumulative, const std::vector<int64_t>& sizes) {
  double largest = 0;
  int64_t first = 0;
  for (const int64_t size : sizes) {
    largest = std::max(largest, cumulative[first + size] - cumulative[first]);
    first += size;
  }
  return largest;
}

}  // namespace

std::pair<double, double> live_share_bounds(const Model& model, const Batch& whole) {
  double all = 0;
  for (const LayerPtr& layer : model.layers) {
    all += layer->forward_flops({}) * static_cast<double>(whole.samples());
  }
  try {
    double least = 0;
    const double most = all > 0 ? cumulative_row_loads(model, whole, &least).back() : 0;
    return all > 0 ? std::pair(least / all, most / all) : std::pair(1.0, 1.0);
  } catch (const Error&) {
    return {0, 1};
  }
}

std::vector<int64_t> balanced_sizes(const Model& model, const Batch& whole, int64_t parts) {
  if (parts < 2 || model.converted == nullptr || whole.samples() <= parts ||
      model.kernels == CpuKernels::kLibtorch || model.mixes_samples() ||
      !model.converted->whole_batch.empty()) {
    return {};
  }
  std::vector<double> loads;
  try {
    loads = cumulative_row_loads(model, whole);
  } catch (const Error&) {
    return {};
  }
  const int64_t samples = whole.samples();
  std::vector<int64_t> sizes;
  int64_t first = 0;
  for (int64_t left = parts - 1; left > 0; --left) {
    const double aim =
        loads.back() * static_cast<double>(parts - left) / static_cast<double>(parts);
    const auto end = std::ranges::min_element(loads.begin() + first + 1, loads.end() - left, {},
                                              [aim](double load) { return std::abs(load - aim); });
    first += sizes.emplace_back(end - loads.begin() - first);
  }
  sizes.push_back(samples - first);
  const double even = largest_row_load(loads, split_evenly(samples, parts));
  return largest_row_load(loads, sizes) * kLeastBalancingGain < even ? sizes
                                                                     : std::vector<int64_t>();
}

}  // namespace millrace
