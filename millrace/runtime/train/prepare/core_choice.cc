#include "millrace/runtime/train/prepare/core_choice.h"

#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/base/counted.h"
#include "millrace/planning/config/layout.h"
#include "millrace/planning/config/parse.h"
#include "millrace/runtime/profiler/padded_samples.h"
#include "millrace/runtime/train/prepare/core_sharing.h"
#include "millrace/runtime/train/prepare/hooks.h"
#include "millrace/runtime/train/prepare/memory_limits.h"

namespace millrace::internal {
namespace {

// A smaller step is over before threads have paid for their synchronization.
constexpr double kMinThreadedStepFlops = 1e9;

// Forward and backward.
double training_step_flops(const ResolvedRun& run) {
  const Model& model = run.model();
  const std::vector<TensorSpecs> outputs = layer_outputs(model);
  double forward = 0;
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    forward += model.layers[l]->forward_flops(layer_inputs(model, outputs, l));
  }
  const FullBatchPlanner* full_batch = find_full_batch_planner(run.config);
  const int64_t rows =
      full_batch != nullptr ? full_batch->num_rows(*run.workload) : run.config.train.batch;
  return 3 * forward * static_cast<double>(rows);
}

bool keeps_cores_busy(const ResolvedRun& run) {
  const RunConfig& config = run.config;
  const auto has_own_threads = [&config](const PreparationHooks& method) {
    return method.has_own_threads != nullptr && method.has_own_threads(config);
  };
  return config.train.device == "cpu" && !config.emulate &&
         std::ranges::none_of(preparation_hooks(), has_own_threads) &&
         training_step_flops(run) >= kMinThreadedStepFlops;
}

// Planner auto may leave workers idle. Their cores can then go to the others, unless a key depends
// on the number of workers. choose_layout() asks for one stage if the model has batch norm.
bool may_drop_workers(const ParallelConfig& parallel, const Model& model) {
  const bool any_stages = !parallel.stages || (parallel.stages == 1 && model.converted != nullptr &&
                                               model.mixes_samples());
  return parallel.plan == "auto" && !parallel.threads && any_stages && parallel.replicas.empty() &&
         !parallel.microbatch_size && !parallel.chunks && parallel.rule == "bsp" &&
         parallel.shard == Shard::kNothing && parallel.split == "none" &&
         parallel.cluster == "auto" && parallel.replan == "never" && !parallel.memory_bytes &&
         !parallel.min_workers;
}

// The keys that choose_layout() sets for a run that states no layout.
Value open_layout(const ResolvedRun& run, int cores) {
  return choose_layout({.cores = cores}, {.samples = run.config.train.batch,
                                          .mixes_samples = run.model().mixes_samples()})
      .parallel;
}

int most_workers(const ResolvedRun& run, int cores) {
  return static_cast<int>(open_layout(run, cores).find("workers")->integer);
}

ResolvedRun with_core_choice(ResolvedRun run, int workers, int threads) {
  ParallelConfig& parallel = run.config.parallel;
  if (has_open_layout(parallel) && find_full_batch_planner(run.config) != nullptr) {
    // One replica per worker: the choices already differ in their number, and a search within
    // each would divide the data again.
    parallel.plan = ParallelConfig().plan;
  } else if (has_open_layout(parallel) && workers > 1) {
    const Value keys = open_layout(run, workers);
    parallel.plan = keys.find("plan")->string;
    std::erase_if(parallel.free, [&keys](const auto& key) { return keys.find(key) != nullptr; });
  }
  parallel.auto_workers = false;
  parallel.workers = workers;
  run.threads = threads;
  return run;
}

// What the configuration, or something that the run was given, has decided.
std::optional<int> decided_threads(const ParallelConfig& parallel, const PrepareOptions& options) {
  if (parallel.threads) {
    return parallel.threads;
  }
  if (options.plan) {
    return options.plan->threads;
  }
  if (options.profile) {
    return options.profile->threads;
  }
  if (parallel.plan_is_file()) {
    if (const int threads = plan_from(read_document(parallel.plan)).threads; threads > 1) {
      return threads;
    }
  }
  return std::nullopt;
}

}  // namespace

std::vector<int> worker_counts(int most, int cores) {
  std::vector<int> divisors;
  for (int count = 2; count < most; ++count) {
    if (cores % count == 0) {
      divisors.push_back(count);
    }
  }
  std::vector<int> counts = {most};
  if (!divisors.empty()) {
    counts.push_back(divisors[divisors.size() / 2]);
  }
  if (most > 1) {
    counts.push_back(1);
  }
  return counts;
}

std::vector<ResolvedRun> core_choices(ResolvedRun draft, const PrepareOptions& options) {
  const ParallelConfig parallel = draft.config.parallel;
  const bool is_busy = keeps_cores_busy(draft);
  draft.pins_threads = is_busy && parallel.pin_threads;
  const std::optional<int> threads = decided_threads(parallel, options);
  const auto only = [&](int workers, int otherwise) {
    return std::vector{with_core_choice(draft, workers, threads.value_or(otherwise))};
  };
  const bool is_open = options.world == nullptr && has_open_layout(parallel);
  const bool may_drop = options.world == nullptr && may_drop_workers(parallel, draft.model());
  // Threads change the bits of libtorch's sums, and a profile from a file says nothing of them.
  const bool is_automatic = is_busy && draft.model().dtype() == at::kFloat && !options.profile &&
                            options.profile_file.empty();
  if (options.plan) {
    return only(is_open || may_drop ? options.plan->workers : parallel.workers, 1);
  }
  if (!is_automatic) {
    return only(parallel.workers, 1);
  }
  const int cores = cores_per_rank(nullptr, 1);
  if (const std::optional<Plan>& before = options.resumed;
      before && (is_open ? before->workers <= cores : before->workers == parallel.workers)) {
    return only(before->workers, before->threads);
  }
  if (!is_open && (!may_drop || parallel.workers > num_usable_cores())) {
    return only(parallel.workers, cores_per_rank(options.world, parallel.workers));
  }
  if (threads) {
    return only(most_workers(draft, cores / *threads), 1);
  }
  std::vector<ResolvedRun> choices;
  for (const int workers :
       worker_counts(is_open ? most_workers(draft, cores) : parallel.workers, cores)) {
    choices.push_back(with_core_choice(draft, workers, std::max(1, cores / workers)));
  }
  return choices;
}

double required_speedup(const ResolvedRun& single, int workers) {
  if (workers == 1 || single.model().converted == nullptr) {
    return 1;
  }
  constexpr double kProfileNoise = 0.05;
  constexpr double kPriceOfMemory = 0.5;  // 10% more memory must buy 5% of speed
  constexpr double kMostForMemory = 0.2;
  const MemoryUse& memory = single.plan.memory.at(0);
  const double added = (workers - 1) * static_cast<double>(memory.gradient_bytes) /
                       static_cast<double>(std::max<int64_t>(1, memory.total()));
  const std::vector<int64_t> lengths =
      unmasked_lengths(single.model(), *single.data().train, single.config.train.batch);
  return 1 + kProfileNoise + std::min(kMostForMemory, kPriceOfMemory * added) +
         expected_imbalance(lengths, workers);
}

bool may_gain(const ResolvedRun& single, int workers) {
  constexpr double kBestShareOfPeak = 0.75;  // that whole passes have been measured at
  const Profile profile = with_samples(single.profile, single.config.train.batch);
  double compute_s = 0;
  for (const LayerProfile& layer : profile.layers) {
    compute_s += layer.compute_s();
  }
  return profile.peak_flops_per_s == 0 ||
         compute_s * kBestShareOfPeak * profile.peak_flops_per_s >
             required_speedup(single, workers) * training_step_flops(single);
}

std::string describe_cores(const ResolvedRun& run) {
  return fmt::format("{} x {}", counted(run.config.parallel.workers, "worker"),
                     counted(run.threads, "thread"));
}

}  // namespace millrace::internal
