// The data-aware profile: each layer's duration as a function of a microbatch's sample sizes,
// fitted to profiles of a few real microbatches. Pure functions.
//
// Source: the profiling engine of DFLOP (SIGMOD 2026, arXiv 2603.25120), which interpolates the
// throughput of the encoder, the linear layers and attention between shapes. The least-squares fit
// per layer is our reconstruction.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "millrace/core/profile.h"
#include "millrace/core/sample_size.h"
#include "millrace/methods/dflop/sized_load.h"

namespace millrace {

struct SizeProbe {
  SizeTotals totals;  // of the microbatch that was profiled
  Profile profile;
};

// The microbatches to profile, as positions in `sizes`: from short to long samples, from few to
// many images, and of several sample counts up to `most_samples`.
std::vector<std::vector<std::size_t>> choose_probes(std::span<const SampleSize> sizes,
                                                    int64_t most_samples);

// Non-negative coefficients with the least squared relative error. The first `encoder_layers`
// depend on the images; the others on samples, tokens and token pairs.
std::vector<LayerDuration> fit_durations(const std::vector<SizeProbe>& probes, int encoder_layers);

// The profile of a microbatch of `samples` samples of the data's mean size. It counts no FLOPs.
Profile mean_profile(const std::vector<SizeProbe>& probes, const SizedLoad& load, int64_t samples);

}  // namespace millrace
