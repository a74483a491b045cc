// The memory that ranks may use: what limits each process, and how ranks share it. Any thread.
#pragma once

#include <string>
#include <vector>

namespace millrace {

// Memory that several ranks may share: a host's RAM, a control group's limit or a GPU's memory.
struct MemoryPool {
  std::string id;  // equal wherever the same pool is meant
  double bytes = 0;
  double used_bytes = 0;  // of this pool by one rank, before it holds a model
};

// This process's resident memory, without mapped files.
double anonymous_resident_bytes(const std::string& root = "");
// The most that it has had resident, with them. The host's RAM if the kernel does not say.
double peak_resident_bytes();

// The host's RAM and every cgroup limit above this process, for one of its `num_ranks` ranks. The
// process's anonymous resident memory counts as used; mapped files do not, because the kernel
// shares and reclaims them. If the kernel reports a cgroup's whole use, that pool is what remains
// of the limit instead. `root` is prepended to all paths.
std::vector<MemoryPool> host_memory_pools(int num_ranks, const std::string& root = "");

// What the host can still give out without swapping, after all programs' use. Unlimited if the
// kernel does not say.
MemoryPool available_memory_pool(const std::string& root = "");

// The least of the host's RAM and the cgroup limits.
double host_memory_bytes(const std::string& root = "");

// For each rank, the least of its equal shares of what is free in its pools; at least 1.
std::vector<double> memory_shares(const std::vector<std::vector<MemoryPool>>& pools_of_rank);

}  // namespace millrace
