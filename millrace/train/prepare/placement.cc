#include "millrace/train/prepare/placement.h"

#include <algorithm>
#include <string>

#include "millrace/base/cores.h"
#include "millrace/base/topology.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/train/coordination.h"

namespace millrace::internal {

int cores_per_rank(World* world, int num_ranks) {
  const int cores = std::min(num_usable_cores(), num_physical_cores(read_topology(usable_cpus())));
  if (world == nullptr) {
    return std::max(1, cores / num_ranks);
  }
  const std::string own = usable_cores_id();
  const std::vector<std::string> ids = all_gather(world, own, kPatienceS);
  int sharing = 0;
  for (int rank = 0; rank < num_ranks; ++rank) {
    sharing += cores_overlap(ids.at(world->process_of(rank)), own) ? 1 : 0;
  }
  return std::max(1, all_reduce_min(world, cores / std::max(1, sharing), kPatienceS));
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
