#include "millrace/methods/dflop/balancing.h"

#include <algorithm>
#include <numeric>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/core/run_config.h"

namespace millrace {
namespace {

// The work that each search may do, in trial placements of a sample.
constexpr int64_t kLocalSearchTrials = 200'000;
constexpr int64_t kBranchAndBoundTrials = 100'000;
// Branch and bound recurses once per sample, and finds nothing within its limit on larger steps.
constexpr std::size_t kBranchAndBoundSamples = 24;
// A smaller relative gain may be rounding.
constexpr double kLeastAssignmentGain = 1e-9;

SampleLoad load_sum(const SampleLoad& a, const SampleLoad& b) {
  return {a.encoder + b.encoder, a.language + b.language};
}
SampleLoad load_difference(const SampleLoad& a, const SampleLoad& b) {
  return {a.encoder - b.encoder, a.language - b.language};
}
double larger_load(const SampleLoad& load) { return std::max(load.encoder, load.language); }
double squared_load(const SampleLoad& load) {
  return load.encoder * load.encoder + load.language * load.language;
}

// Starts from the greedy assignment. Uses no more bins than there are samples.
class SamplePacking {
 public:
  SamplePacking(std::span<const SampleLoad> loads, int64_t microbatches)
      : loads_(loads),
        microbatches_(static_cast<std::size_t>(microbatches)),
        order_(loads.size()),
        bin_of_(loads.size()),
        bins_(std::min(microbatches_, loads.size())) {
    std::iota(order_.begin(), order_.end(), std::size_t{0});
    std::ranges::stable_sort(order_, [loads](std::size_t a, std::size_t b) {
      return larger_load(loads[a]) > larger_load(loads[b]);
    });
    for (std::size_t i = 0; i < order_.size(); ++i) {
      place(order_[i], i < bins_.size() ? i : best_bin(order_[i]));
    }
  }

  // Moves and swaps samples while that evens out two bins.
  void search_locally() {
    int64_t trials = kLocalSearchTrials;
    for (bool improved = true; improved;) {
      improved = false;
      for (const std::size_t sample : order_) {
        if (trials <= 0) {
          return;
        }
        trials -= std::ssize(loads_) + std::ssize(bins_);
        improved = relocate(sample) || improved;
      }
    }
  }

  void branch_and_bound() {
    if (loads_.size() > kBranchAndBoundSamples) {
      return;
    }
    Branch branch{.bins = std::vector<SampleLoad>(bins_.size()), .bin_of = bin_of_};
    for (const Bin& bin : bins_) {
      branch.best = std::max(branch.best, larger_load(bin.load));
    }
    descend(branch, 0, 0, 0);
  }

  Assignment result() const {
    Assignment assignment(microbatches_);
    for (std::size_t sample = 0; sample < bin_of_.size(); ++sample) {
      assignment[bin_of_[sample]].push_back(sample);
    }
    return assignment;
  }

 private:
  struct Bin {
    SampleLoad load{};
    int64_t samples = 0;
  };
  struct Branch {
    std::vector<SampleLoad> bins;
    std::vector<std::size_t> bin_of;
    double best = 0;
    int64_t trials = kBranchAndBoundTrials;
  };

  std::size_t best_bin(std::size_t sample) const {
    const auto best = std::ranges::min_element(bins_, {}, [&](const Bin& bin) {
      const SampleLoad load = load_sum(bin.load, loads_[sample]);
      return std::pair(larger_load(load), squared_load(load));
    });
    return static_cast<std::size_t>(best - bins_.begin());
  }

  void place(std::size_t sample, std::size_t bin) {
    bin_of_[sample] = bin;
    bins_[bin] = {load_sum(bins_[bin].load, loads_[sample]), bins_[bin].samples + 1};
  }

  void move_sample(std::size_t sample, std::size_t bin) {
    Bin& from = bins_[bin_of_[sample]];
    from = {load_difference(from.load, loads_[sample]), from.samples - 1};
    place(sample, bin);
  }

  // Whether passing `load` from one bin to another lowers their peak, or keeps it and evens out
  // their other loads.
  bool evens_out(std::size_t from, std::size_t to, const SampleLoad& load) const {
    const SampleLoad& a = bins_[from].load;
    const SampleLoad& b = bins_[to].load;
    const SampleLoad new_a = load_difference(a, load);
    const SampleLoad new_b = load_sum(b, load);
    const double peak = std::max(larger_load(a), larger_load(b));
    const double new_peak = std::max(larger_load(new_a), larger_load(new_b));
    constexpr double kFactor = 1 - kLeastAssignmentGain;
    return new_peak < kFactor * peak ||
           (new_peak <= peak && squared_load(new_a) + squared_load(new_b) <
                                    kFactor * (squared_load(a) + squared_load(b)));
  }

  // Makes the first move or swap of the sample that helps.
  bool relocate(std::size_t sample) {
    const std::size_t from = bin_of_[sample];
    for (std::size_t to = 0; to < bins_.size() && bins_[from].samples > 1; ++to) {
      if (to != from && evens_out(from, to, loads_[sample])) {
        move_sample(sample, to);
        return true;
      }
    }
    for (std::size_t other = 0; other < loads_.size(); ++other) {
      const std::size_t to = bin_of_[other];
      if (to != from && evens_out(from, to, load_difference(loads_[sample], loads_[other]))) {
        move_sample(sample, to);
        move_sample(other, from);
        return true;
      }
    }
    return false;
  }

  // The first `depth` samples of order_ are in the first `used` bins. Empty bins are
  // interchangeable, so only one of them is tried.
  void descend(Branch& branch, std::size_t depth, std::size_t used, double peak) {
    if (depth == order_.size()) {
      branch.best = peak;
      bin_of_ = branch.bin_of;
      return;
    }
    const std::size_t sample = order_[depth];
    const bool must_open = order_.size() - depth == bins_.size() - used;
    const std::size_t end = std::min(used + 1, bins_.size());
    for (std::size_t bin = must_open ? used : 0; bin < end && --branch.trials >= 0; ++bin) {
      const SampleLoad before = branch.bins[bin];
      const SampleLoad after = load_sum(before, loads_[sample]);
      const double new_peak = std::max(peak, larger_load(after));
      if (new_peak < (1 - kLeastAssignmentGain) * branch.best) {
        branch.bins[bin] = after;
        branch.bin_of[sample] = bin;
        descend(branch, depth + 1, std::max(used, bin + 1), new_peak);
        branch.bins[bin] = before;
      }
    }
  }

  std::span<const SampleLoad> loads_;
  std::size_t microbatches_;
  std::vector<std::size_t> order_;  // the samples, largest first
  std::vector<std::size_t> bin_of_;
  std::vector<Bin> bins_;  // not updated by branch_and_bound(), which comes last
};

}  // namespace

std::vector<SampleLoad> sample_loads(std::span<const SampleSize> sizes,
                                     const SizeWeights& weights) {
  std::vector<SampleLoad> loads;
  for (const SampleSize& size : sizes) {
    const auto tokens = static_cast<double>(size.tokens);
    loads.push_back({weights.per_image * static_cast<double>(size.images),
                     (weights.per_token + weights.per_token_pair * tokens) * tokens});
  }
  return loads;
}

Assignment assign_in_order(std::size_t samples, int64_t microbatches) {
  Assignment assignment;
  std::size_t next = 0;
  for (const int64_t count : split_evenly(static_cast<int64_t>(samples), microbatches)) {
    std::vector<std::size_t>& own = assignment.emplace_back(static_cast<std::size_t>(count));
    std::iota(own.begin(), own.end(), next);
    next += own.size();
  }
  return assignment;
}

Assignment assign_longest_first(std::span<const SampleLoad> loads, int64_t microbatches) {
  MILLRACE_CHECK(microbatches >= 1);
  return SamplePacking(loads, microbatches).result();
}

Assignment assign_balanced(std::span<const SampleLoad> loads, int64_t microbatches) {
  MILLRACE_CHECK(microbatches >= 1);
  SamplePacking packing(loads, microbatches);
  packing.search_locally();
  packing.branch_and_bound();
  return packing.result();
}

SampleLoad microbatch_load(std::span<const SampleLoad> loads,
                           std::span<const std::size_t> samples) {
  SampleLoad sum;
  for (const std::size_t sample : samples) {
    sum = load_sum(sum, loads[sample]);
  }
  return sum;
}

double peak_load(std::span<const SampleLoad> loads, const Assignment& assignment) {
  double peak = 0;
  for (const std::vector<std::size_t>& microbatch : assignment) {
    peak = std::max(peak, larger_load(microbatch_load(loads, microbatch)));
  }
  return peak;
}

}  // namespace millrace
