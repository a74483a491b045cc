#include "millrace/base/host_memory.h"

#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <limits>
#include <map>

#include "millrace/base/cgroup.h"
#include "millrace/base/cores.h"

namespace millrace {
namespace {

double bytes_of_pages(double pages) { return pages * static_cast<double>(::sysconf(_SC_PAGESIZE)); }

double physical_bytes() { return bytes_of_pages(static_cast<double>(::sysconf(_SC_PHYS_PAGES))); }

double anonymous_resident_bytes(const std::string& root) {
  double size = 0;
  double resident = 0;
  double of_files = 0;
  std::ifstream(root + "/proc/self/statm") >> size >> resident >> of_files;
  return bytes_of_pages(resident - of_files);
}

}  // namespace

std::vector<MemoryPool> host_memory_pools(int num_ranks, const std::string& root) {
  const std::string host = machine_id();
  const double used_bytes = anonymous_resident_bytes(root) / num_ranks;
  std::vector<MemoryPool> pools = {{host, physical_bytes(), used_bytes}};
  for (const CgroupLimit& limit : cgroup_memory_limits(root)) {
    // The group's use includes the ranks' own, and also loader workers and shared memory.
    pools.push_back({host + " cgroup " + limit.group, limit.value - limit.used,
                     limit.used > 0 ? 0 : used_bytes});
  }
  return pools;
}

MemoryPool available_memory_pool(const std::string& root) {
  MemoryPool pool{machine_id() + " available", std::numeric_limits<double>::max()};
  std::ifstream file(root + "/proc/meminfo");
  for (std::string word; file >> word;) {
    if (double kib = 0; word == "MemAvailable:" && file >> kib) {
      pool.bytes = kib * 1024;
    }
  }
  return pool;
}

double host_memory_bytes(const std::string& root) {
  double bytes = physical_bytes();
  for (const CgroupLimit& limit : cgroup_memory_limits(root)) {
    bytes = std::min(bytes, limit.value);
  }
  return bytes;
}

std::vector<double> memory_shares(const std::vector<std::vector<MemoryPool>>& pools_of_rank) {
  struct Use {
    double bytes = 0;
    int num_ranks = 0;
  };
  std::map<std::string, Use> uses;
  for (const std::vector<MemoryPool>& pools : pools_of_rank) {
    for (const MemoryPool& pool : pools) {
      uses[pool.id].bytes += pool.used_bytes;
      ++uses[pool.id].num_ranks;
    }
  }
  std::vector<double> shares;
  for (const std::vector<MemoryPool>& pools : pools_of_rank) {
    double share = std::numeric_limits<double>::max();
    for (const MemoryPool& pool : pools) {
      const Use& use = uses.at(pool.id);
      share = std::min(share, (pool.bytes - use.bytes) / use.num_ranks);
    }
    shares.push_back(std::max(1.0, std::floor(share)));
  }
  return shares;
}

}  // namespace millrace
