#include "millrace/call/profile.h"

#include "millrace/profiler/fixed_costs.h"
#include "millrace/profiler/profile_model.h"
#include "millrace/runtime/feed.h"

namespace millrace {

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
  const auto measure = [&request](int64_t count) {
    request.samples = count;
    return request.timed ? profile_model(request) : with_fixed_costs(profile_model(request));
  };
  Profile profile = measure(samples);
  if (samples > 1 && samples < example.samples()) {
    note_fixed_shares(profile, measure(fewer_samples(samples)));
  }
  return profile;
}

}  // namespace millrace
