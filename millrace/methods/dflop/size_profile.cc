#include "millrace/methods/dflop/size_profile.h"

#include <algorithm>
#include <array>
#include <numeric>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/linear_solve.h"

namespace millrace {
namespace {

LayerDuration fit_layer_duration(const std::vector<SizeProbe>& probes, std::size_t layer,
                                 bool is_encoder) {
  std::vector<std::vector<double>> rows;
  for (const auto& [totals, profile] : probes) {
    const double seconds = profile.layers[layer].compute_s();
    if (seconds > 0) {
      std::vector<double>& row = rows.emplace_back(
          is_encoder ? std::vector{1.0, totals.images}
                     : std::vector{1.0, totals.samples, totals.tokens, totals.token_pairs});
      std::ranges::for_each(row, [seconds](double& term) { term /= seconds; });
    }
  }
  if (rows.empty()) {
    return {};
  }
  const std::vector<double> x =
      internal::non_negative_least_squares(rows, std::vector(rows.size(), 1.0));
  if (is_encoder) {
    return {.fixed_s = x[0], .per_image_s = x[1]};
  }
  return {.fixed_s = x[0], .per_sample_s = x[1], .per_token_s = x[2], .per_token_pair_s = x[3]};
}

// The passes keep the probes' shares of the time. Bytes grow with the images or the tokens.
LayerProfile mean_layer_profile(const std::vector<SizeProbe>& probes, const SizedLoad& load,
                                std::size_t l, const SizeTotals& totals) {
  const auto sum = [&probes, l](auto member) {
    double total = 0;
    for (const SizeProbe& probe : probes) {
      total += static_cast<double>(probe.profile.layers[l].*member);
    }
    return total;
  };
  const auto rows =
      std::cmp_less(l, load.weights.encoder_layers) ? &SizeTotals::images : &SizeTotals::tokens;
  double probed_rows = 0;
  double probed_s = 0;
  for (const SizeProbe& probe : probes) {
    probed_rows += probe.totals.*rows;
    probed_s += probe.profile.layers[l].compute_s();
  }
  const double mean_s = load.layers[l].seconds(totals);

  LayerProfile layer = probes.front().profile.layers[l];
  for (const auto seconds :
       {&LayerProfile::forward_s, &LayerProfile::input_gradient_s, &LayerProfile::weight_gradient_s,
        &LayerProfile::forward_spread_s, &LayerProfile::input_gradient_spread_s,
        &LayerProfile::weight_gradient_spread_s}) {
    layer.*seconds = probed_s > 0 ? sum(seconds) * mean_s / probed_s : 0;
  }
  for (const auto bytes :
       {&LayerProfile::output_bytes, &LayerProfile::stash_bytes, &LayerProfile::kept_bytes,
        &LayerProfile::shared_stash_bytes, &LayerProfile::workspace_bytes}) {
    layer.*bytes = static_cast<int64_t>(sum(bytes) * (totals.*rows) / std::max(probed_rows, 1.0));
  }
  layer.fixed_share = mean_s > 0 ? load.layers[l].fixed_s / mean_s : 0;
  layer.forward_flops = layer.input_gradient_flops = layer.weight_gradient_flops = 0;
  return layer;
}

}  // namespace

std::vector<std::vector<std::size_t>> choose_probes(std::span<const SampleSize> sizes,
                                                    int64_t most_samples) {
  MILLRACE_CHECK(!sizes.empty() && most_samples >= 1);
  struct Window {
    int64_t SampleSize::*sorted_by;
    double quantile;
    std::size_t samples;
  };
  constexpr std::array<Window, 7> kWindows = {{{&SampleSize::tokens, 0.7, 4},
                                               {&SampleSize::tokens, 0.2, 8},
                                               {&SampleSize::tokens, 0.5, 1},
                                               {&SampleSize::tokens, 0.9, 2},
                                               {&SampleSize::tokens, 0.99, 1},
                                               {&SampleSize::images, 0.75, 3},
                                               {&SampleSize::images, 0.97, 1}}};
  std::vector<std::vector<std::size_t>> probes;
  for (const Window& window : kWindows) {
    std::vector<std::size_t> order(sizes.size());
    std::iota(order.begin(), order.end(), std::size_t{0});
    std::ranges::stable_sort(order, {}, [&](std::size_t i) { return sizes[i].*window.sorted_by; });
    const std::size_t count =
        std::min({window.samples, sizes.size(), static_cast<std::size_t>(most_samples)});
    const auto first =
        order.begin() +
        static_cast<std::ptrdiff_t>(window.quantile * static_cast<double>(sizes.size() - count));
    probes.emplace_back(first, first + static_cast<std::ptrdiff_t>(count));
  }
  return probes;
}

std::vector<LayerDuration> fit_durations(const std::vector<SizeProbe>& probes, int encoder_layers) {
  MILLRACE_CHECK(!probes.empty());
  std::vector<LayerDuration> layers;
  for (std::size_t l = 0; l < probes.front().profile.layers.size(); ++l) {
    layers.push_back(fit_layer_duration(probes, l, std::cmp_less(l, encoder_layers)));
  }
  return layers;
}

Profile mean_profile(const std::vector<SizeProbe>& probes, const SizedLoad& load, int64_t samples) {
  Profile profile = probes.front().profile;
  profile.samples_per_microbatch = samples;
  for (std::size_t l = 0; l < profile.layers.size(); ++l) {
    profile.layers[l] =
        mean_layer_profile(probes, load, l, load.mean.times(static_cast<double>(samples)));
  }
  return profile;
}

}  // namespace millrace
