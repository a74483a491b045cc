// The models of `millrace bench latency --model NAME`: what predicted times are worth to the
// partition of a real model. Not for two threads at once.
#pragma once

#include "millrace/methods/accept/latency_model.h"
#include "millrace/tools/bench/bench.h"

namespace millrace::bench {

// Measures each of `args.models` whole, as `millrace profile` does, predicts it by `latencies`, and
// shows how far off the sum of times is, and how far the slowest stage of the partition by
// predicted times is above the best, for 2 and 4 stages.
void show_models(const BenchArgs& args, const LatencyModel& latencies, Output& output,
                 Value& answer);

}  // namespace millrace::bench
