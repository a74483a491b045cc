#include "millrace/runtime/train/prepare/bucket_choice.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/planning/collective/program.h"

namespace millrace::internal {
namespace {

constexpr int64_t kLeastBucketBytes = 2 << 20;
// A collective works through larger tensors in pieces of this size anyway.
constexpr int64_t kMostBucketBytes = kPieceBytes;
// With so many buckets, smaller ones start the first all-reduce hardly any earlier.
constexpr int64_t kEnoughBuckets = 128;
// Relative; smaller buckets cost wake-ups that the simulator does not count.
constexpr double kLeastBucketGain = 0.002;
// An estimate for TCP: sending a byte, receiving one and adding it.
constexpr double kCoreSecondsPerSentByte = 1e-9;

// The largest values among the stages whose replicas are in several processes.
struct ReplicaSpread {
  int num_processes = 1;
  int64_t gradient_bytes = 0;
};

ReplicaSpread spread_of_replicas(const ResolvedRun& job, const World& world) {
  const std::vector<StageCost> costs = stage_costs(job.plan, job.profile, 1);
  ReplicaSpread spread;
  for (std::size_t stage = 0; stage < costs.size(); ++stage) {
    const std::vector<int>& ranks = job.plan.stages[stage].ranks;
    const int degree = job.plan.parts_of(job.plan.stages[stage]);
    const auto parts = static_cast<std::size_t>(degree);
    std::vector<std::set<int>> processes(parts);
    for (std::size_t i = 0; i < ranks.size(); ++i) {
      processes[i % parts].insert(world.process_of(ranks[i]));
    }
    for (const std::set<int>& of_part : processes) {
      if (of_part.size() > 1) {
        spread.num_processes = std::max(spread.num_processes, static_cast<int>(of_part.size()));
        spread.gradient_bytes =
            std::max(spread.gradient_bytes, costs[stage].parameter_bytes / degree);
      }
    }
  }
  return spread;
}

Simulation simulate_buckets(const ResolvedRun& job, int64_t bucket_bytes) {
  Plan plan = job.plan;
  plan.bucket_bytes = bucket_bytes;
  return simulate_plan(plan, job.profile, job.cluster, job.config.train.batch, job.simulated_as);
}

int64_t fastest_bucket_bytes(const ResolvedRun& job, int64_t gradient_bytes) {
  int64_t best = 0;
  double best_s = job.predicted.step_s;
  for (int64_t bytes = kMostBucketBytes; bytes >= kLeastBucketBytes; bytes /= 2) {
    if (bytes >= gradient_bytes) {
      continue;
    }
    const double step_s = simulate_buckets(job, bytes).step_s;
    if (step_s < (1 - kLeastBucketGain) * best_s) {
      best = bytes;
      best_s = step_s;
    }
    if (gradient_bytes / bytes >= kEnoughBuckets) {
      break;
    }
  }
  return best;
}

// Buckets change the rounding of a sum over more than two processes, and a codec's. Where the
// configuration fixes the collective, and with it the rounding, no measured time may change it.
bool must_ignore_times(const ParallelConfig& config, const ReplicaSpread& spread) {
  return (spread.num_processes > 2 || config.codec != "none") &&
         ((config.collective != "auto" && config.collective != "fastest") ||
          config.cluster != "auto");
}

int64_t default_bucket_bytes(const ResolvedRun& job, const World* world) {
  if (world == nullptr || !world->spans_processes()) {
    return 0;
  }
  const ReplicaSpread spread = spread_of_replicas(job, *world);
  if (!must_ignore_times(job.config.parallel, spread)) {
    return fastest_bucket_bytes(job, spread.gradient_bytes);
  }
  // A ring cuts a bucket into one message for each process.
  const int64_t bytes = std::min(kLeastBucketBytes * spread.num_processes, kMostBucketBytes);
  return bytes < spread.gradient_bytes ? bytes : 0;
}

}  // namespace

std::vector<int64_t> bucket_choices(const ParallelConfig& config, const World* world) {
  std::vector<int64_t> sizes(1, config.bucket_bytes.value_or(0));
  if (!config.bucket_bytes && world != nullptr && world->spans_processes()) {
    sizes.push_back(kLeastBucketBytes);
    sizes.push_back(kMostBucketBytes);
  }
  return sizes;
}

void plan_buckets(ResolvedRun& job, const World* world, bool is_given) {
  Plan& plan = job.plan;
  const std::optional<int64_t> configured = job.config.parallel.bucket_bytes;
  if (plan.rule != "bsp" || plan.shard != Shard::kNothing || plan.max_replicas() < 2) {
    plan.bucket_bytes = 0;
    if (configured.value_or(0) > 0) {
      job.add_important_note(
          "bucket_bytes has no effect: it applies to replicas under rule bsp without sharding");
    }
    return;
  }
  if (std::ssize(job.cores.ranks) >= job.cores.num_cores) {
    job.simulated_as.core_s_per_sent_byte = kCoreSecondsPerSentByte;
  }
  const int64_t predicted_with = plan.bucket_bytes;
  if (configured) {
    plan.bucket_bytes = *configured;
  } else if (!is_given) {
    plan.bucket_bytes = default_bucket_bytes(job, world);
  }
  if (plan.bucket_bytes > 0 || predicted_with > 0) {
    job.predicted = simulate_buckets(job, plan.bucket_bytes);
    plan.memory = memory_by_rank(job.predicted);  // with buckets, no optimizer state is shared
  }
  if (plan.bucket_bytes > 0) {
    job.notes.push_back(
        fmt::format("gradients are all-reduced during the backward pass, in buckets of up to {}",
                    format_bytes(static_cast<double>(plan.bucket_bytes))));
  }
}

}  // namespace millrace::internal
