#include "millrace/call/profile.h"

#include <algorithm>

#include "millrace/model/device.h"
#include "millrace/profiler/fixed_costs.h"
#include "millrace/profiler/profile_model.h"
#include "millrace/profiler/rank_memory.h"
#include "millrace/runtime/feed.h"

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

}  // namespace

Profile profile_call(const Model& model, const Batch& example, int64_t samples, int threads,
                     const TrainConfig& train) {
  ProfileRequest request;
  request.model = &model;
  request.make_batch = [&](int64_t count) { return microbatch_of(model, example, 0, count); };
  request.train = train;
  request.threads = threads;
  request.seconds = 0.1;
  request.limit_s = 2;
  request.timed = !uses_fixed_costs();
  request.peak = false;
  if (const std::optional<double> free = free_device_bytes(compute_device(train.device, 0))) {
    constexpr double kGroupShare = 0.25;
    request.group_bytes =
        std::clamp<int64_t>(static_cast<int64_t>(kGroupShare * *free), 1, request.group_bytes);
  }
  const auto measure = [&request](int64_t count) {
    request.samples = count;
    return request.timed ? profile_model(request) : with_fixed_costs(profile_model(request));
  };
  const bool is_divisible = samples < example.samples();
  Profile profile = measure(samples);
  for (int64_t more = samples_beyond_launches(profile, example.samples()); more > samples;
       more = samples_beyond_launches(profile, example.samples())) {
    samples = more;
    profile = measure(samples);
  }
  if (samples > 1 && is_divisible) {
    note_fixed_shares(profile, measure(fewer_samples(samples)));
  }
  return profile;
}

}  // namespace millrace
