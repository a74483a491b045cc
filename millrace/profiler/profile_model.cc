#include "millrace/profiler/profile_model.h"

#include <algorithm>
#include <atomic>
#include <numeric>
#include <utility>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/median.h"
#include "millrace/model/device.h"
#include "millrace/profiler/internal/busy_ranks.h"
#include "millrace/profiler/internal/passes.h"
#include "millrace/profiler/measure_peak.h"

namespace millrace {
namespace {

using internal::LayerTimes;
using internal::Passes;

constexpr int kWarmUpPasses = 2;
constexpr int kLeastPasses = 7;
constexpr int kMostPasses = 400;
// A core that other work shares computes at half its speed for seconds at a time. Passes count as
// undisturbed within this factor of the quickest; without so many of them measuring goes on.
constexpr double kUndisturbed = 1.05;
constexpr std::size_t kLeastUndisturbed = 3;
constexpr double kQuickUpdates = 0.25;

// Half the distance between the first and the third quarter.
double spread(std::vector<double> values) {
  std::sort(values.begin(), values.end());
  return (values[values.size() * 3 / 4] - values[values.size() / 4]) / 2;
}

// Seconds of each pass through these layers, without updates.
std::vector<double> pass_seconds(const std::vector<LayerTimes>& times) {
  std::vector<double> seconds;
  for (const LayerTimes& layer : times) {
    seconds.resize(std::max(seconds.size(), layer.forward.size()));
    for (std::size_t i = 0; i < layer.forward.size(); ++i) {
      seconds[i] += layer.forward[i] + layer.input_gradient[i] + layer.weight_gradient[i];
    }
  }
  return seconds;
}

bool has_undisturbed(const std::vector<LayerTimes>& times) {
  const std::vector<double> seconds = pass_seconds(times);
  const double most = kUndisturbed * *std::min_element(seconds.begin(), seconds.end());
  const auto count =
      std::count_if(seconds.begin(), seconds.end(), [most](double each) { return each <= most; });
  return static_cast<std::size_t>(count) >= kLeastUndisturbed;
}

// The quickest quarter of the passes, at least kLeastUndisturbed: whole passes, so that no layer is
// taken from better times than another.
std::vector<std::size_t> quickest_passes(const std::vector<LayerTimes>& times) {
  const std::vector<double> seconds = pass_seconds(times);
  std::vector<std::size_t> passes(seconds.size());
  std::iota(passes.begin(), passes.end(), 0);
  std::sort(passes.begin(), passes.end(),
            [&seconds](std::size_t a, std::size_t b) { return seconds[a] < seconds[b]; });
  passes.resize(std::min(passes.size(), std::max(kLeastUndisturbed, passes.size() / 4)));
  return passes;
}

// Means, unlike medians, add up to the mean of the whole.
double mean_of(const std::vector<double>& seconds, const std::vector<std::size_t>& passes) {
  double sum = 0;
  for (const std::size_t pass : passes) {
    sum += seconds[pass];
  }
  return passes.empty() ? 0 : sum / static_cast<double>(passes.size());
}

void note_times(const LayerTimes& times, const std::vector<std::size_t>& passes,
                bool needs_input_gradient, LayerProfile& layer) {
  layer.forward_s = mean_of(times.forward, passes);
  layer.weight_gradient_s = mean_of(times.weight_gradient, passes);
  layer.update_s = quantile(times.update, kQuickUpdates);  // passes are not chosen by these
  layer.forward_spread_s = spread(times.forward);
  layer.weight_gradient_spread_s = spread(times.weight_gradient);
  if (needs_input_gradient) {
    layer.input_gradient_s = mean_of(times.input_gradient, passes);
    layer.input_gradient_spread_s = spread(times.input_gradient);
  }
}

// What the threads of one profile share.
struct Measuring {
  explicit Measuring(const ProfileRequest& asked)
      : request(asked), meeting(asked.busy_ranks, done) {}

  const ProfileRequest& request;
  std::atomic<int> num_begun{0};
  std::atomic<bool> done{false};
  internal::UpdateBarrier meeting;
};

std::vector<LayerTimes> time_passes(Measuring& measuring, Passes& passes) {
  const ProfileRequest& request = measuring.request;
  std::vector<LayerTimes> times(passes.num_layers());
  const double begin_s = monotonic_s();
  for (int passed = 1; !measuring.done; ++passed) {
    passes.run(&times);
    const double spent_s = monotonic_s() - begin_s;
    if (request.progress) {
      request.progress(
          std::min({1.0, spent_s / request.seconds, static_cast<double>(passed) / kLeastPasses}));
    }
    const bool enough = passed >= kLeastPasses && spent_s >= request.seconds &&
                        (has_undisturbed(times) || spent_s >= request.patience * request.seconds);
    if (enough || passed >= kMostPasses || spent_s >= request.limit_s) {
      break;
    }
  }
  return times;
}

Passes own_passes(Measuring& measuring) {
  const ProfileRequest& request = measuring.request;
  const at::Device device =
      compute_device(request.train.device, request.place + measuring.num_begun++);
  return {request, measuring.meeting, device};
}

std::vector<LayerProfile> measure(Measuring& measuring) {
  const bool timed = measuring.request.timed;
  Passes passes = own_passes(measuring);
  const double begin_s = monotonic_s();
  for (int i = 0; i < (timed ? kWarmUpPasses : 1); ++i) {
    passes.run(nullptr);
    if (monotonic_s() - begin_s >= measuring.request.limit_s / kWarmUpPasses) {
      break;
    }
  }
  std::vector<LayerProfile> layers(passes.num_layers());
  for (std::size_t l = 0; l < layers.size(); ++l) {
    passes.describe(l, layers[l]);
  }
  if (timed) {
    const std::vector<LayerTimes> times = time_passes(measuring, passes);
    if (!measuring.done) {
      const std::vector<std::size_t> quickest = quickest_passes(times);
      for (std::size_t l = 0; l < layers.size(); ++l) {
        note_times(times[l], quickest, passes.needs_input_gradient(l), layers[l]);
      }
    }
  }
  measuring.done = true;
  return layers;
}

void keep_busy(Measuring& measuring) {
  Passes passes = own_passes(measuring);
  while (!measuring.done) {
    passes.run(nullptr);
  }
}

}  // namespace

Profile profile_model(const ProfileRequest& request) {
  MILLRACE_CHECK(request.model != nullptr && request.dataset != nullptr && request.samples >= 1);
  check_model(*request.model);
  Measuring measuring(request);
  Profile profile;
  internal::run_among_busy(
      request.busy_ranks, [&] { profile.layers = measure(measuring); },
      [&] { keep_busy(measuring); }, [&] { measuring.done = true; });

  profile.model = request.model->name;
  profile.machine = request.machine;
  profile.dtype = request.model->dtype() == at::kDouble ? "float64" : "float32";
  profile.samples_per_microbatch = request.samples;
  profile.busy_ranks = request.busy_ranks;
  if (request.timed && request.peak && request.train.device == "cpu") {
    constexpr double kPeakShare = 0.2;  // of the time that the layers had
    profile.peak_flops_per_s = measure_gemm_flops_per_s(request.busy_ranks, request.model->dtype(),
                                                        kPeakShare * request.seconds);
  }
  profile.edges = request.model->edges();
  return profile;
}

}  // namespace millrace
