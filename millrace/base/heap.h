// Whether the C library keeps freed memory or returns it to the system. The settings are the whole
// process's; without glibc nothing here has an effect. Thread-safe.
#pragma once

#include <cstddef>

namespace millrace {

// Keeps freed memory from now on. Faulting in the activations again in every step costs more than a
// small model's arithmetic.
void keep_freed_memory();

// Returns what is free now. The end of another thread's heap is out of reach, so a thread that has
// freed much calls this itself.
void return_freed_memory();

// Asks for huge pages for a new block that is about to be written as a whole, if it is so large
// that it has its own mapping. They spare page faults and TLB misses.
void prefer_huge_pages(void* block, std::size_t bytes);

// Suspends keep_freed_memory() while it lives. For work between steps, whose temporaries would
// otherwise stay resident in the heap of every thread that allocated one.
class TransientMemory {
 public:
  TransientMemory();
  ~TransientMemory();
  TransientMemory(const TransientMemory&) = delete;
  TransientMemory& operator=(const TransientMemory&) = delete;
};

}  // namespace millrace
