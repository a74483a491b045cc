#include "millrace/model/convert/row_balance.h"

#include <algorithm>
#include <numeric>
#include <ranges>

#include "millrace/core/run_config.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/device/copies.h"
#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/exec/shared_graph.h"

namespace millrace {
namespace {

constexpr double kLeastBalancingGain = 1.02;

// The shares of one sample's rows in a layer.
struct RowShares {
  double least = 1;     // in its smallest set of rows
  double most = 1;      // in its largest
  double repeated = 0;  // that equal an earlier sample's
};

// `found` is the result of GraphLayer::live_rows().
RowShares row_shares(const Tensors& found, int64_t sample) {
  RowShares shares{.most = found.empty() ? 1.0 : 0.0};
  for (std::size_t i = 0; i + 1 < found.size(); i += 2) {
    const at::Tensor& mask = found[i + 1];
    const int64_t rows = mask.size(1);
    const auto share = [&](const auto& predicate) {
      const auto own = std::views::iota(sample * rows, (sample + 1) * rows);
      return static_cast<double>(std::ranges::count_if(own, predicate)) /
             static_cast<double>(std::max<int64_t>(1, rows));
    };
    const double live = share([live = mask.const_data_ptr<bool>()](int64_t r) { return live[r]; });
    shares.least = std::min(shares.least, live);
    shares.most = std::max(shares.most, live);
    if (found[i].sizes() == mask.sizes()) {
      const auto* sources = found[i].const_data_ptr<int64_t>();
      shares.repeated =
          std::max(shares.repeated, share([sources](int64_t r) { return sources[r] != r; }));
    }
  }
  return shares;
}

// Estimates the FLOPs of ranges of samples, by each layer's largest set of live rows.
class RowLoads {
 public:
  RowLoads(const Model& model, const Batch& whole)
      : before_(whole.samples() + 1), repeated_(whole.samples() + 1) {
    Tensors inputs = microbatch_of(model, whole, 0, whole.samples()).inputs();
    std::ranges::transform(inputs, inputs.begin(), on_host);
    const internal::SharedResults shared;
    for (const LayerPtr& layer : model.layers) {
      if (const auto* graph = dynamic_cast<const GraphLayer*>(layer.get())) {
        add_layer(graph->live_rows(inputs), layer->forward_flops({}));
      }
    }
    std::partial_sum(before_.begin(), before_.end(), before_.begin());
  }

  // The range's first sample must compute the rows that it has in common with earlier ones.
  double of(int64_t first, int64_t end) const {
    return before_[end] - before_[first] + repeated_[first];
  }

  double largest(const std::vector<int64_t>& sizes) const {
    double largest = 0;
    for (int64_t first = 0; const int64_t size : sizes) {
      largest = std::max(largest, of(first, first + size));
      first += size;
    }
    return largest;
  }

  // Of all samples: by the smallest sets, and with equal rows counted in full.
  double least() const { return least_; }
  double most() const { return before_.back() + std::reduce(repeated_.begin(), repeated_.end()); }

 private:
  void add_layer(const Tensors& found, double flops) {
    for (int64_t sample = 0; sample + 1 < std::ssize(before_); ++sample) {
      const RowShares shares = row_shares(found, sample);
      before_[sample + 1] += flops * (shares.most - shares.repeated);
      repeated_[sample] += flops * shares.repeated;
      least_ += flops * shares.least;
    }
  }

  std::vector<double> before_;    // of the distinct rows of all earlier samples
  std::vector<double> repeated_;  // by sample
  double least_ = 0;
};

// Puts each cut where the range before it is nearest to the mean of those after it.
std::vector<int64_t> divide_loads(const RowLoads& loads, int64_t samples, int64_t parts) {
  std::vector<int64_t> sizes;
  int64_t first = 0;
  for (int64_t left = parts - 1; left > 0; --left) {
    const auto slowest = [&](int64_t end) {
      return std::max(loads.of(first, end), loads.of(end, samples) / static_cast<double>(left));
    };
    const int64_t end =
        std::ranges::min(std::views::iota(first + 1, samples - left + 1), {}, slowest);
    sizes.push_back(end - std::exchange(first, end));
  }
  sizes.push_back(samples - first);
  return sizes;
}

}  // namespace

std::pair<double, double> live_share_bounds(const Model& model, const Batch& whole) {
  double all = 0;
  for (const LayerPtr& layer : model.layers) {
    all += layer->forward_flops({}) * static_cast<double>(whole.samples());
  }
  if (all <= 0) {
    return {1, 1};
  }
  try {
    const RowLoads loads(model, whole);
    return {loads.least() / all, loads.most() / all};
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
  try {
    const RowLoads loads(model, whole);
    const std::vector<int64_t> sizes = divide_loads(loads, whole.samples(), parts);
    const double even = loads.largest(split_evenly(whole.samples(), parts));
    return loads.largest(sizes) * kLeastBalancingGain < even ? sizes : std::vector<int64_t>();
  } catch (const Error&) {
    return {};
  }
}

}  // namespace millrace
