#include "millrace/runtime/train/state/copy_budget.h"

#include <algorithm>
#include <functional>
#include <map>
#include <numeric>
#include <string>
#include <tuple>
#include <vector>

#include "millrace/base/free_memory.h"
#include "millrace/base/host_memory.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

constexpr int64_t kLeastBackgroundBytes = 32 << 20;

bool is_copy_wanted(const TrainConfig& config, int64_t total_bytes) {
  return config.checkpoint_in_background.value_or(total_bytes >= kLeastBackgroundBytes);
}

bool does_copy_fit(int64_t bytes, double free_bytes) {
  return bytes == 0 || static_cast<double>(bytes) <= free_bytes / 2;
}

std::vector<int64_t> state_bytes_by_rank(const ResolvedRun& run) {
  std::map<std::string, int64_t> by_layer;
  for (const LayerProfile& layer : run.profile.layers) {
    by_layer[layer.name] = layer.parameter_bytes * (1 + run.simulated_as.optimizer_buffers);
  }
  std::vector<int64_t> bytes(run.plan.memory.size());
  for (const PlanStage& stage : run.plan.stages) {
    int64_t of_stage = 0;
    for (const std::string& layer : stage.layers) {
      of_stage += by_layer[layer];
    }
    for (const int rank : stage.ranks) {
      if (rank < std::ssize(bytes)) {
        bytes[static_cast<std::size_t>(rank)] += of_stage / std::ssize(stage.ranks);
      }
    }
  }
  return bytes;
}

double free_host_share_bytes(World& world, double kept_bytes) {
  std::vector<std::tuple<std::string, double, double>> own;
  for (const MemoryPool& pool : free_memory_pools()) {
    // The kept copy is reused. The result is negative where `bytes` already excludes it.
    own.emplace_back(pool.id, pool.bytes, pool.used_bytes - kept_bytes);
  }
  std::vector<std::vector<MemoryPool>> by_process;
  for (const auto& sent : all_gather(world, own, kPatienceS)) {
    by_process.emplace_back();
    for (const auto& [id, bytes, used_bytes] : sent) {
      by_process.back().push_back({id, bytes, used_bytes});
    }
  }
  return memory_shares(by_process).at(static_cast<std::size_t>(world.process()));
}

// Activations are freed between steps, so only the prediction knows of them.
double unplanned_rank_bytes(const ResolvedRun& run, const World& world) {
  const std::vector<MemoryUse> peaks = memory_by_rank(run.predicted);
  double bytes = 0;
  for (const int rank : world.local_ranks()) {
    if (rank < std::ssize(peaks)) {
      bytes += run.cluster.memory_of(rank) -
               static_cast<double>(peaks[static_cast<std::size_t>(rank)].total());
    }
  }
  return bytes;
}

}  // namespace

bool should_copy_state(const ResolvedRun& run, World& world, int64_t bytes, int64_t kept_bytes) {
  const int64_t total_bytes = all_reduce(world, bytes, std::plus<>(), kPatienceS);
  if (!is_copy_wanted(run.config.train, total_bytes)) {
    return false;
  }
  double free_bytes = free_host_share_bytes(world, static_cast<double>(kept_bytes));
  if (run.is_planned && run.config.train.device == "cpu") {
    free_bytes = std::min(free_bytes, unplanned_rank_bytes(run, world));
  }
  return does_copy_fit(bytes, free_bytes);
}

void predict_state_copies(ResolvedRun& run) {
  const TrainConfig& config = run.config.train;
  const std::vector<int64_t> bytes = state_bytes_by_rank(run);
  const bool saves_periodically = config.checkpoint_every_epochs > 0 ||
                                  config.checkpoint_every_steps > 0 ||
                                  config.checkpoint_every_s > 0;
  bool copies = saves_periodically && config.device == "cpu" && !run.config.emulates_model() &&
                is_copy_wanted(config, std::accumulate(bytes.begin(), bytes.end(), int64_t{0}));
  for (std::size_t rank = 0; copies && rank < bytes.size(); ++rank) {
    copies = does_copy_fit(bytes[rank], run.cluster.memory_of(static_cast<int>(rank)) -
                                            static_cast<double>(run.plan.memory[rank].total()));
  }
  for (std::size_t rank = 0; rank < bytes.size(); ++rank) {
    run.plan.memory[rank].checkpoint_bytes = copies ? bytes[rank] : 0;
  }
}

}  // namespace millrace
