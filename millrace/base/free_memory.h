// The memory that this process can still take without swapping or passing a cgroup's limit.
#pragma once

#include <vector>

#include "millrace/base/host_memory.h"

namespace millrace {

// For memory_shares(), if other processes draw on the same pools.
inline std::vector<MemoryPool> free_memory_pools() {
  std::vector<MemoryPool> pools = host_memory_pools(1);
  pools.push_back(available_memory_pool());
  return pools;
}

inline double free_memory_bytes() { return memory_shares({free_memory_pools()}).front(); }

}  // namespace millrace
