// Memory for the large temporaries of repeated passes. A pool is one contiguous range, in which a
// block takes the smallest gap that fits and freed neighbours merge. Pages stay resident, so a pass
// faults only where it needs more than all earlier ones, whatever the sizes of its blocks. glibc
// maps every block above 32 MiB afresh, and its small objects keep the gaps from merging.
//
// Thread-safe.
#pragma once

#include <cstddef>

namespace millrace {

class BlockPool {
 public:
  BlockPool();
  // Returns the free pages to the system. Blocks stay valid, and return theirs when they are freed.
  ~BlockPool();
  BlockPool(const BlockPool&) = delete;
  BlockPool& operator=(const BlockPool&) = delete;

  // Aligned to 64 bytes. Null if the system refuses, or limits the address space (ulimit -v).
  void* allocate(std::size_t bytes);
  // False if no pool has allocated it.
  static bool deallocate(void* block);

  // Of all pools.
  static void return_free_pages();

  // Whether training should use pools. They follow keep_freed_memory() and TransientMemory.
  static bool is_wanted();
  static void set_wanted(bool wanted);

 private:
  class Arena;
  struct Arenas;
  static Arenas& arenas();

  Arena* arena_ = nullptr;
};

}  // namespace millrace
