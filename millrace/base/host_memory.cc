#include "millrace/base/host_memory.h"

#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <limits>
#include <map>
#include <optional>
#include <string_view>

#include "millrace/base/cgroup.h"
#include "millrace/base/cores.h"

namespace millrace {
namespace {

double bytes_of_pages(double pages) { return pages * static_cast<double>(::sysconf(_SC_PAGESIZE)); }

double physical_bytes() { return bytes_of_pages(static_cast<double>(::sysconf(_SC_PHYS_PAGES))); }

// Returns the bytes after a label in a file of /proc that counts in KiB.
std::optional<double> labelled_bytes(const std::string& path, std::string_view label) {
  std::ifstream file(path);
  for (std::string word; file >> word;) {
    if (double kib = 0; word == label && file >> kib) {
      return kib * 1024;
    }
  }
  return std::nullopt;
}

}  // namespace

double anonymous_resident_bytes(const std::string& root) {
  double size = 0;
  double resident = 0;
  double of_files = 0;
  std::ifstream(root + "/proc/self/statm") >> size >> resident >> of_files;
  return bytes_of_pages(resident - of_files);
}

// Not getrusage(), whose peak a new program inherits from its parent.
double peak_resident_bytes() {
  return labelled_bytes("/proc/self/status", "VmHWM:").value_or(physical_bytes());
}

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
  return {machine_id() + " available", labelled_bytes(root + "/proc/meminfo", "MemAvailable:")
                                           .value_or(std::numeric_limits<double>::max())};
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
