#pragma once

#include <algorithm>
#include <cstdint>

#include "millrace/base/clock.h"

namespace millrace {

// Samples per second over a sliding window, so that the progress line neither flickers nor lags
// behind.
class Speedometer {
 public:
  // `time_scale`: real seconds per reported second.
  explicit Speedometer(double time_scale) : time_scale_(time_scale) {}
  void add(int64_t samples) {
    samples_ += samples;
    const double now = now_s();
    if (now - stretch_start_s_ >= kStretchS) {
      samples_per_s_ = static_cast<double>(samples_) / (now - stretch_start_s_);
      samples_ = 0;
      stretch_start_s_ = now;
    } else if (samples_per_s_ == 0) {
      early_ = static_cast<double>(samples_) / std::max(now - stretch_start_s_, 1e-9);
    }
  }
  // Time that was not training (an evaluation, a checkpoint) does not count.
  void restart() {
    samples_ = 0;
    stretch_start_s_ = now_s();
  }
  double samples_per_s() const { return samples_per_s_ > 0 ? samples_per_s_ : early_; }

 private:
  static constexpr double kStretchS = 1.0;
  double now_s() const { return monotonic_s() / time_scale_; }

  double time_scale_;
  int64_t samples_ = 0;
  double stretch_start_s_ = now_s();
  double samples_per_s_ = 0;
  double early_ = 0;
};

}  // namespace millrace
