#include "millrace/runtime/train/prepare/core_sharing.h"

#include <algorithm>
#include <string>

#include "millrace/base/cores.h"
#include "millrace/base/topology.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace::internal {

int share_of_cores(const std::vector<std::string>& core_ids) {
  const int cores = std::min(num_usable_cores(), num_physical_cores(read_topology(usable_cpus())));
  const std::string own = usable_cores_id();
  const auto sharing = static_cast<int>(std::ranges::count_if(
      core_ids, [&own](const std::string& id) { return cores_overlap(id, own); }));
  return std::max(1, cores / std::max(1, sharing));
}

int cores_per_rank(World* world, int num_ranks) {
  std::vector<std::string> of_ranks(static_cast<std::size_t>(num_ranks), usable_cores_id());
  if (world == nullptr) {
    return share_of_cores(of_ranks);
  }
  const std::vector<std::string> ids = all_gather(world, usable_cores_id(), kPatienceS);
  for (int rank = 0; rank < num_ranks; ++rank) {
    of_ranks[static_cast<std::size_t>(rank)] = ids.at(world->process_of(rank));
  }
  return all_reduce_min(world, share_of_cores(of_ranks), kPatienceS);
}

std::map<int, std::vector<int>> cpus_of_ranks(World& world, const std::vector<int>& ranks,
                                              int threads) {
  const std::string own = usable_cores_id();
  const std::vector<std::string> ids = all_gather(world, own, kPatienceS);
  std::vector<int> sharing;
  for (const int rank : ranks) {
    if (const std::string& id = ids.at(world.process_of(rank)); id == own) {
      sharing.push_back(rank);
    } else if (cores_overlap(id, own)) {
      return {};
    }
  }
  const std::vector<int> cpus = usable_cpus();
  if (num_usable_cores() < std::ssize(cpus)) {
    return {};  // under a quota, other programs are meant to use these CPUs too
  }
  const std::vector<std::vector<int>> sets =
      assign_cpus(read_topology(cpus), static_cast<int>(sharing.size()), threads);
  std::map<int, std::vector<int>> of_rank;
  for (std::size_t i = 0; i < sets.size(); ++i) {
    of_rank[sharing[i]] = sets[i];
  }
  return of_rank;
}

}  // namespace millrace::internal
