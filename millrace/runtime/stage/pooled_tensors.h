// Takes a thread's large CPU tensors from a BlockPool. Other threads keep libtorch's allocator, and
// so does a program that has installed its own. A tensor may be freed anywhere and at any time.
#pragma once

#include "millrace/base/block_pool.h"

namespace millrace {

// Applies to the calling thread while it lives.
class PooledTensors {
 public:
  // Null: no pool.
  explicit PooledTensors(BlockPool* pool);
  ~PooledTensors();
  PooledTensors(const PooledTensors&) = delete;
  PooledTensors& operator=(const PooledTensors&) = delete;

 private:
  BlockPool* outer_;
};

// For a rank: a pool that ends with the calling thread, or null unless BlockPool::is_wanted().
BlockPool* pool_of_rank();

}  // namespace millrace
