// The time of a stage's all-reduces as a function of their size, fitted to a recording. Pure.
#pragma once

#include "millrace/methods/replay/recording.h"

namespace millrace {

// Seconds of a reduction: fixed_s + byte_s x bytes of its vector.
struct ReductionLine {
  double fixed_s = 0;
  double byte_s = 0;
  int num_sizes = 0;  // that it was fitted to; 1: fixed_s is the cluster's latency
  // How much longer an update's first reduction took. It competes with the backward pass for a
  // core.
  double contention_s = 0;
  double seconds(double bytes) const { return fixed_s + byte_s * bytes; }
};

// The size of the reduced vector, as opposed to the bytes that a member moves.
double vector_bytes(const RecordedReduction& reduction);

// Least squares, with neither part negative. Sizes within a factor of two count as one. The line is
// no faster than the links of `cluster`, unless the recording shows that they are not the run's.
ReductionLine fit_reductions(const Recording& recording, int stage,
                             const Cluster* cluster = nullptr);

}  // namespace millrace
