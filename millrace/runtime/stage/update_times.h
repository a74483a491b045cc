// When a rank's updates happened, and the step time that follows from it.
#pragma once

#include <cstdint>
#include <vector>

namespace millrace {

struct UpdateTime {
  int64_t number = 0;     // among the rank's updates, from 0
  int64_t segment = 0;    // what lies between two segments, such as an evaluation, is no step
  int64_t num_steps = 1;  // that the update applies
  double start_s = 0;     // of the first action after the previous update
  double end_s = 0;
};

// typical_step_s() over the consecutive updates of each segment. If no segment has two, the median
// time from an update's first action to its end, per step. 0 without updates.
double step_s_of(const std::vector<UpdateTime>& updates);

// All updates of a short run. Of a long one, blocks of consecutive updates that are spread evenly
// over it. The choice depends only on the updates' numbers, so replicas keep the same ones.
class UpdateSample {
 public:
  static constexpr int64_t kMaxUpdates = 8192;

  void add(const UpdateTime& update);
  const std::vector<UpdateTime>& updates() const { return updates_; }

 private:
  bool is_sampled(const UpdateTime& update) const;

  std::vector<UpdateTime> updates_;
  int64_t stride_ = 1;  // in blocks
};

}  // namespace millrace
