#include "millrace/base/heap.h"

#include <malloc.h>
#include <sys/mman.h>

#include <cstdint>
#include <cstdlib>
#include <limits>
#include <mutex>

#include "millrace/base/block_pool.h"

namespace millrace {
namespace {

constexpr int kMaxThreshold = 32 << 20;  // glibc maps every larger block on its own

std::mutex g_heap_mutex;
bool g_heap_keeps = false;
int g_heap_suspensions = 0;

// Needs g_heap_mutex. A program that never asked to keep memory keeps its own settings.
void apply_heap_settings() {
  BlockPool::set_wanted(g_heap_keeps && g_heap_suspensions == 0);
#ifdef __GLIBC__
  if (g_heap_keeps) {
    constexpr int kDefaultThreshold = 128 << 10;
    const bool keeps = g_heap_suspensions == 0;
    ::mallopt(M_MMAP_THRESHOLD, keeps ? kMaxThreshold : kDefaultThreshold);
    ::mallopt(M_TRIM_THRESHOLD, keeps ? std::numeric_limits<int>::max() : kDefaultThreshold);
    ::mallopt(M_TOP_PAD, keeps ? 64 << 20 : kDefaultThreshold);
    // Aligned allocations, as of tensors, leave small remainders. In fast bins these keep their
    // free neighbours from merging, and the heap grows with every step.
    ::mallopt(M_MXFAST, 0);
  }
#endif
}

void trim_heaps() {
  BlockPool::return_free_pages();
#ifdef __GLIBC__
  // malloc_trim leaves the end of a thread's heap alone. Freeing 64 KiB or more shrinks it.
  void* volatile block = std::malloc(96 << 10);
  std::free(block);
  ::malloc_trim(0);
#endif
}

}  // namespace

void keep_freed_memory() {
  const std::lock_guard lock(g_heap_mutex);
  g_heap_keeps = true;
  apply_heap_settings();
}

void return_freed_memory() { const TransientMemory now; }

void prefer_huge_pages(void* block, std::size_t bytes) {
  constexpr std::size_t kHugePage = 2 << 20;
  if (bytes > kMaxThreshold) {
    const std::size_t skipped = -reinterpret_cast<uintptr_t>(block) % kHugePage;
    // A system without huge pages refuses, and nothing changes.
    ::madvise(static_cast<char*>(block) + skipped, (bytes - skipped) / kHugePage * kHugePage,
              MADV_HUGEPAGE);
  }
}

TransientMemory::TransientMemory() {
  const std::lock_guard lock(g_heap_mutex);
  ++g_heap_suspensions;
  apply_heap_settings();
  trim_heaps();
}

TransientMemory::~TransientMemory() {
  const std::lock_guard lock(g_heap_mutex);
  trim_heaps();
  --g_heap_suspensions;
  apply_heap_settings();
}

}  // namespace millrace
