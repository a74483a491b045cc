#include "millrace/train/state/copy_budget.h"

#include <algorithm>
#include <functional>
#include <string>
#include <tuple>
#include <vector>

#include "millrace/base/host_memory.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/train/coordination.h"

namespace millrace {
namespace {

constexpr int64_t kLeastBackgroundBytes = 32 << 20;

double free_host_share_bytes(World& world) {
  std::vector<MemoryPool> pools = host_memory_pools(1);
  pools.push_back(available_memory_pool());
  std::vector<std::tuple<std::string, double, double>> own;
  for (const MemoryPool& pool : pools) {
    own.emplace_back(pool.id, pool.bytes, pool.used_bytes);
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

bool should_copy_state(const ResolvedRun& run, World& world, int64_t bytes) {
  const int64_t total_bytes = all_reduce(world, bytes, std::plus<>(), kPatienceS);
  if (!run.config.train.checkpoint_in_background.value_or(total_bytes >= kLeastBackgroundBytes)) {
    return false;
  }
  double free_bytes = free_host_share_bytes(world);
  if (run.config.train.device == "cpu") {
    free_bytes = std::min(free_bytes, unplanned_rank_bytes(run, world));
  }
  return bytes == 0 || static_cast<double>(bytes) <= free_bytes / 2;
}

}  // namespace millrace
