#include "millrace/runtime/call/profile.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/zeros.h>
#include <c10/util/accumulate.h>

#include <algorithm>
#include <functional>
#include <map>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/base/median.h"
#include "millrace/model/convert/signature.h"
#include "millrace/model/device.h"
#include "millrace/runtime/profiler/fixed_costs.h"
#include "millrace/runtime/profiler/measure_peak.h"
#include "millrace/runtime/profiler/profile_model.h"
#include "millrace/runtime/profiler/rank_memory.h"
#include "millrace/runtime/worker/feed.h"

namespace millrace {
namespace {

// Returns the samples at which a GPU's own work would show beside the launches, or all of them.
int64_t samples_beyond_launches(const Profile& profile, int64_t batch) {
  constexpr double kLeastFactor = 4;
  constexpr int64_t kGrowth = 4;
  double launch_s = 0;
  double compute_s = 0;
  for (const LayerProfile& layer : profile.layers) {
    launch_s += layer.launch_s;
    compute_s += layer.compute_s();
  }
  const int64_t samples = profile.samples_per_microbatch;
  return compute_s < kLeastFactor * launch_s ? std::min(batch, kGrowth * samples) : samples;
}

// Returns the samples for a second measurement, which tells how the time grows with them. They are
// as many as are quick to measure and take little memory.
int64_t affordable_samples(const Profile& profile, int64_t batch) {
  constexpr double kMostPassS = 0.5;
  constexpr double kMostStashBytes = 128e6;
  constexpr double kMostGrowth = 8;
  double compute_s = 0;
  double stash_bytes = 0;
  for (const LayerProfile& layer : profile.layers) {
    compute_s += layer.compute_s();
    stash_bytes += static_cast<double>(layer.stash_bytes + layer.workspace_bytes);
  }
  const double growth = std::min({kMostGrowth, kMostPassS / std::max(compute_s, 1e-9),
                                  kMostStashBytes / std::max(stash_bytes, 1.0)});
  const auto samples = static_cast<double>(profile.samples_per_microbatch);
  return std::min(batch, static_cast<int64_t>(growth * samples));
}

// Gives layers of equal work and sizes their median times, so that noise does not decide the cuts.
void pool_equal_layers(Profile& profile) {
  std::map<std::tuple<double, double, int64_t, int64_t, int64_t>, std::vector<LayerProfile*>> equal;
  for (LayerProfile& layer : profile.layers) {
    if (layer.forward_flops > 0) {
      equal[{layer.forward_flops, layer.flops(), layer.output_bytes, layer.parameter_bytes,
             layer.stash_bytes}]
          .push_back(&layer);
    }
  }
  for (const auto& [key, layers] : equal) {
    for (double LayerProfile::*time :
         {&LayerProfile::forward_s, &LayerProfile::input_gradient_s,
          &LayerProfile::weight_gradient_s, &LayerProfile::update_s, &LayerProfile::fixed_share}) {
      std::vector<double> seconds;
      for (const LayerProfile* layer : layers) {
        seconds.push_back(layer->*time);
      }
      const double typical_s = median(seconds);
      for (LayerProfile* layer : layers) {
        layer->*time = typical_s;
        layer->launch_s = std::min(layer->launch_s, layer->compute_s());
      }
    }
  }
}

void stretch_times(Profile& profile, double factor) {
  for (LayerProfile& layer : profile.layers) {
    for (double* seconds :
         {&layer.forward_s, &layer.input_gradient_s, &layer.weight_gradient_s, &layer.update_s}) {
      *seconds *= factor;
    }
  }
}

}  // namespace

Profile profile_call(const Model& model, const Batch& example, int64_t samples, int threads,
                     double flops_per_s, const TrainConfig& train) {
  ProfileRequest request;
  request.model = &model;
  request.make_batch = [&](int64_t count) { return microbatch_of(model, example, 0, count); };
  request.train = train;
  request.threads = threads;
  request.seconds = 0.1;
  request.limit_s = 1;
  request.timed = !uses_fixed_costs();
  request.peak = false;
  request.takes_processor_time = threads == 1 && train.device == "cpu";
  if (const std::optional<double> free = free_device_bytes(compute_device(train.device, 0))) {
    constexpr double kGroupShare = 0.25;
    request.group_bytes =
        std::clamp<int64_t>(static_cast<int64_t>(kGroupShare * *free), 1, request.group_bytes);
  } else {
    request.group_bytes = 0;  // so that each kind of layer is timed once
  }
  const bool is_divisible = samples < example.samples();
  // Under a quota or beside other work, a second of processor time takes longer than a second.
  const double stretch = request.timed && request.takes_processor_time
                             ? std::max(1.0, measure_flops_per_processor_s() / flops_per_s)
                             : 1;
  const auto measure = [&request, is_divisible, stretch](int64_t count) {
    request.samples = count;
    request.fewer_samples = count > 1 && is_divisible ? fewer_samples(count) : 0;
    Profile measured = profile_model(request);
    if (!request.timed) {
      return with_fixed_costs(std::move(measured));
    }
    pool_equal_layers(measured);
    stretch_times(measured, stretch);
    return measured;
  };
  Profile profile = measure(samples);
  for (int64_t more = samples_beyond_launches(profile, example.samples()); more > samples;
       more = samples_beyond_launches(profile, example.samples())) {
    samples = more;
    profile = measure(samples);
  }
  if (const int64_t more = affordable_samples(profile, example.samples());
      request.timed && train.device == "cpu" && more >= 2 * samples) {
    samples = more;
    profile = measure(samples);
  }
  if (request.fewer_samples > 0 && !request.timed) {
    note_fixed_shares(profile, measure(fewer_samples(samples)));
  }
  return profile;
}

StateDict with_made_up_weights(const Document& manifest, StateDict tensors) {
  std::multimap<int64_t, std::tuple<std::string, at::ScalarType, std::vector<int64_t>>,
                std::greater<>>
      by_size;
  for (Reader& entry : Reader(manifest).objects("tensors")) {
    if (std::string name = entry.text("name"); !tensors.contains(name)) {
      const std::vector<int64_t> shape = entry.integers("shape");
      by_size.emplace(c10::multiply_integers(shape),
                      std::tuple(std::move(name), read_dtype(entry), shape));
    }
  }
  constexpr int64_t kPeriod = 4099;  // a prime, so that rows differ
  constexpr int64_t kAlignment = 64;
  constexpr double kAmplitude = 0.03;
  std::map<at::ScalarType, std::pair<at::Tensor, int64_t>> pools;  // with the next free element
  for (const auto& [elements, entry] : by_size) {
    const auto& [name, dtype, shape] = entry;
    auto& [pool, next] = pools[dtype];
    if (!pool.defined()) {
      pool = at::isFloatingType(dtype) ? at::arange(kPeriod, at::kDouble)
                                             .square()
                                             .sin()
                                             .mul(kAmplitude)
                                             .to(dtype)
                                             .repeat({elements / kPeriod + 1})
                                       : at::zeros({elements}, dtype);
    }
    next = next + elements > pool.numel() ? 0 : next;
    tensors[name] = pool.narrow(0, next, elements).view(shape);
    next += (elements + kAlignment - 1) / kAlignment * kAlignment;
  }
  return tensors;
}

}  // namespace millrace
