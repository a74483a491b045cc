#include "millrace/runtime/profiler/internal/measure_group.h"

#include <algorithm>
#include <atomic>
#include <functional>
#include <numeric>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/median.h"
#include "millrace/model/device.h"
#include "millrace/runtime/profiler/internal/busy_ranks.h"
#include "millrace/runtime/profiler/internal/passes.h"
#include "millrace/runtime/stage/pooled_tensors.h"

namespace millrace::internal {
namespace {

constexpr int kLeastPasses = 7;
constexpr int kMostPasses = 400;
// A core that other work shares computes at half its speed for seconds at a time. Passes count as
// undisturbed within this factor of the quickest; without so many of them measuring goes on.
constexpr double kUndisturbed = 1.05;
constexpr std::size_t kLeastUndisturbed = 3;
// On the CPU, warming up changes little of a pass that takes this long.
constexpr double kLongPassS = 0.25;
constexpr double kShortestPassS = 1e-9;  // the clock may be coarse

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

// The middle half of the passes by their time, or the quickest of a few: whole passes, so that no
// layer is taken from better times than another.
std::vector<std::size_t> typical_passes(const std::vector<LayerTimes>& times) {
  const std::vector<double> seconds = pass_seconds(times);
  std::vector<std::size_t> passes(seconds.size());
  std::iota(passes.begin(), passes.end(), 0);
  std::sort(passes.begin(), passes.end(),
            [&seconds](std::size_t a, std::size_t b) { return seconds[a] < seconds[b]; });
  const auto quarter = std::ssize(passes) / 4;
  return {passes.begin() + quarter, quarter == 0 ? passes.begin() + 1 : passes.end() - quarter};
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
                LayerProfile& layer) {
  layer.forward_s = mean_of(times.forward, passes);
  layer.weight_gradient_s = mean_of(times.weight_gradient, passes);
  if (!times.update.empty()) {
    layer.update_s = median(times.update);  // passes are not chosen by these
  }
  layer.forward_spread_s = spread(times.forward);
  layer.weight_gradient_spread_s = spread(times.weight_gradient);
  layer.input_gradient_s = mean_of(times.input_gradient, passes);
  layer.input_gradient_spread_s = spread(times.input_gradient);
}

// Sets the layers' fixed shares by the median ratio of two passes that followed each other.
void note_paired_shares(const ProfileRequest& request, const std::vector<LayerTimes>& times,
                        const std::vector<LayerTimes>& fewer_times,
                        std::span<LayerProfile> layers) {
  Profile profile;
  profile.layers.assign(layers.begin(), layers.end());
  profile.samples_per_microbatch = request.samples;
  Profile fewer = profile;
  fewer.samples_per_microbatch = request.fewer_samples;
  for (std::size_t l = 0; l < layers.size(); ++l) {
    const std::vector<double> seconds = pass_seconds({times[l]});
    std::vector<double> ratios = pass_seconds({fewer_times[l]});
    for (std::size_t pass = 0; pass < ratios.size(); ++pass) {
      ratios[pass] /= std::max(seconds[pass], kShortestPassS);
    }
    const double ratio = median(ratios);
    fewer.layers[l].forward_s *= ratio;
    fewer.layers[l].input_gradient_s *= ratio;
    fewer.layers[l].weight_gradient_s *= ratio;
  }
  note_fixed_shares(profile, fewer);
  std::ranges::copy(profile.layers, layers.begin());
}

// What the threads that run one group share.
struct GroupRun {
  const ProfileRequest& request;
  const std::vector<int>& group;
  const Activations& inputs;
  const Activations* fewer_inputs;  // may be null
  std::span<BlockPool> pools;
  std::atomic<int> num_busy{0};  // beside the measured one
  std::atomic<bool> done{false};
  UpdateBarrier meeting{request.busy_ranks, done};

  // Calls `work` as this process's rank number `index`, on that rank's device and its own stream.
  void as_rank(int index, const std::function<void(Passes&)>& work) const {
    const PooledTensors pooled(&pools[static_cast<std::size_t>(index)]);
    const DeviceStream stream(compute_device(request.train.device, request.place + index));
    stream.run([&] {
      Passes passes(request, group, stream.device());
      work(passes);
    });
  }
};

void run_with_fewer_samples(GroupRun& run, Passes& passes, std::vector<LayerTimes>* times) {
  if (run.fewer_inputs != nullptr) {
    passes.run(*run.fewer_inputs, run.meeting, times);
  }
}

std::vector<LayerTimes> time_passes(GroupRun& run, Passes& passes,
                                    std::vector<LayerTimes>& fewer_times) {
  const ProfileRequest& request = run.request;
  std::vector<LayerTimes> times(run.group.size());
  const double begin_s = monotonic_s();
  for (int passed = 1; !run.done; ++passed) {
    passes.run(run.inputs, run.meeting, &times);
    run_with_fewer_samples(run, passes, &fewer_times);
    const double spent_s = monotonic_s() - begin_s;
    request.progress(
        std::min({1.0, spent_s / request.seconds, static_cast<double>(passed) / kLeastPasses}));
    const bool enough = passed >= kLeastPasses && spent_s >= request.seconds &&
                        (has_undisturbed(times) || spent_s >= request.patience * request.seconds);
    if (enough || passed >= kMostPasses || spent_s >= request.limit_s) {
      break;
    }
  }
  return times;
}

void measure_passes(GroupRun& run, Passes& passes, std::span<LayerProfile> layers) {
  const double begin_s = monotonic_s();
  std::vector<LayerTimes> times = passes.count_bytes(run.inputs, run.meeting, layers);
  if (run.request.timed && !run.done) {
    if (monotonic_s() - begin_s < run.request.limit_s / 2) {
      passes.run(run.inputs, run.meeting, nullptr);  // a second pass to warm up
      run_with_fewer_samples(run, passes, nullptr);
    }
    std::vector<LayerTimes> fewer_times(layers.size());
    if (run.request.train.device != "cpu" ||
        pass_seconds(times).front() < std::max(kLongPassS, run.request.limit_s)) {
      times = time_passes(run, passes, fewer_times);
    } else {
      run_with_fewer_samples(run, passes, &fewer_times);
    }
    if (!run.done) {
      const std::vector<std::size_t> typical = typical_passes(times);
      for (std::size_t l = 0; l < layers.size(); ++l) {
        note_times(times[l], typical, layers[l]);
      }
      if (run.fewer_inputs != nullptr) {
        note_paired_shares(run.request, times, fewer_times, layers);
      }
    }
  }
  run.done = true;
}

void repeat_passes(GroupRun& run, Passes& passes) {
  while (!run.done) {
    passes.run(run.inputs, run.meeting, nullptr);
  }
}

}  // namespace

void measure_group(const ProfileRequest& request, const std::vector<int>& group,
                   std::span<const Activations> inputs, std::span<BlockPool> pools,
                   std::span<LayerProfile> layers) {
  GroupRun run{request, group, inputs.front(), inputs.size() > 1 ? &inputs[1] : nullptr, pools};
  run_among_busy(
      request.busy_ranks,
      [&] { run.as_rank(0, [&](Passes& passes) { measure_passes(run, passes, layers); }); },
      [&] { run.as_rank(++run.num_busy, [&](Passes& passes) { repeat_passes(run, passes); }); },
      [&] { run.done = true; }, request.threads);
}

}  // namespace millrace::internal
