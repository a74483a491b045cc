#include "millrace/base/block_pool.h"

#include <pthread.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstdint>
#include <functional>
#include <map>
#include <mutex>
#include <set>
#include <span>
#include <utility>

namespace millrace {
namespace {

constexpr std::size_t kBlockAlignment = 64;
// Keeps blocks whose sizes are powers of two out of each other's cache sets.
constexpr std::size_t kBlockSpacing = 5 * kBlockAlignment;
constexpr std::size_t kArenaGrowth = 32 << 20;
constexpr std::size_t kMaxArenaBytes = std::size_t{128} << 30;
constexpr std::size_t kMaxArenas = 128;

std::atomic<bool> g_pools_wanted = false;

std::size_t next_multiple(std::size_t bytes, std::size_t unit) {
  return (bytes + unit - 1) / unit * unit;
}

std::size_t system_page_bytes() { return static_cast<std::size_t>(::sysconf(_SC_PAGESIZE)); }

// Addresses without memory behind them; empty if there are none to spare.
std::span<char> reserve_addresses() {
  rlimit limit{};
  if (::getrlimit(RLIMIT_AS, &limit) != 0 || limit.rlim_cur != RLIM_INFINITY) {
    return {};
  }
  const auto pages = static_cast<std::size_t>(::sysconf(_SC_PHYS_PAGES));
  const std::size_t bytes =
      std::min(pages * system_page_bytes(), kMaxArenaBytes) / kArenaGrowth * kArenaGrowth;
  void* first = ::mmap(nullptr, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (first == MAP_FAILED) {
    return {};
  }
  ::madvise(first, bytes, MADV_HUGEPAGE);  // a system without huge pages refuses
  return {static_cast<char*>(first), bytes};
}

}  // namespace

// A pool's range. It outlives the pool, as blocks may, and then serves the next one.
class BlockPool::Arena {
 public:
  std::mutex mutex;  // for everything but contains()
  bool has_owner = false;

  void open(std::span<char> range) {
    range_ = range;
    add_gap(0, range.size());
  }

  bool contains(const void* block) const {
    return !std::less<>()(block, range_.data()) &&
           std::less<>()(block, range_.data() + range_.size());
  }

  void* allocate(std::size_t wanted) {
    const std::size_t bytes =
        next_multiple(std::min(wanted, range_.size()), kBlockAlignment) + kBlockSpacing;
    const auto gap = gaps_by_size_.lower_bound({bytes, 0});
    if (gap == gaps_by_size_.end() || !make_writable(gap->second + bytes)) {
      return nullptr;
    }
    const std::size_t offset = gap->second;
    add_gap(offset + bytes, take_gap(offset) - bytes);
    blocks_[offset] = bytes;
    return range_.data() + offset;
  }

  void deallocate(void* block) {
    auto begin = static_cast<std::size_t>(static_cast<char*>(block) - range_.data());
    std::size_t end = begin + blocks_.extract(begin).mapped();
    if (gaps_.contains(end)) {
      end += take_gap(end);
    }
    if (auto before = gaps_.lower_bound(begin); before != gaps_.begin()) {
      --before;
      if (before->first + before->second == begin) {
        begin -= take_gap(before->first);
      }
    }
    add_gap(begin, end - begin);
    if (!has_owner) {
      return_pages(begin, end);
    }
  }

  void return_free_pages() const {
    for (const auto& [offset, bytes] : gaps_) {
      return_pages(offset, offset + bytes);
    }
  }

 private:
  void add_gap(std::size_t offset, std::size_t bytes) {
    if (bytes > 0) {
      gaps_[offset] = bytes;
      gaps_by_size_.emplace(bytes, offset);
    }
  }

  std::size_t take_gap(std::size_t offset) {
    const std::size_t bytes = gaps_.extract(offset).mapped();
    gaps_by_size_.erase({bytes, offset});
    return bytes;
  }

  bool make_writable(std::size_t end) {
    if (end > writable_) {
      const std::size_t added = next_multiple(end - writable_, kArenaGrowth);
      if (::mprotect(range_.data() + writable_, added, PROT_READ | PROT_WRITE) != 0) {
        return false;
      }
      writable_ += added;
    }
    return true;
  }

  void return_pages(std::size_t begin, std::size_t end) const {
    const std::size_t page = system_page_bytes();
    begin = next_multiple(begin, page);
    end = std::min(end, writable_) / page * page;
    if (begin < end) {
      ::madvise(range_.data() + begin, end - begin, MADV_DONTNEED);
    }
  }

  std::span<char> range_;
  std::size_t writable_ = 0;                   // bytes at the start of the range
  std::map<std::size_t, std::size_t> blocks_;  // sizes by offset
  std::map<std::size_t, std::size_t> gaps_;    // likewise
  std::set<std::pair<std::size_t, std::size_t>> gaps_by_size_;
};

struct BlockPool::Arenas {
  std::mutex mutex;  // for opening one; locked before an arena's
  std::array<Arena, kMaxArenas> all;
  std::atomic<std::size_t> num_open = 0;

  // A forked loader may free a block, so it must not inherit a lock that a rank holds.
  Arenas() { ::pthread_atfork(&lock_all, &unlock_all, &unlock_all); }

  std::span<Arena> open() { return std::span(all).first(num_open); }

  static void lock_all() {
    arenas().mutex.lock();
    for (Arena& arena : arenas().open()) {
      arena.mutex.lock();
    }
  }

  static void unlock_all() {
    for (Arena& arena : arenas().open()) {
      arena.mutex.unlock();
    }
    arenas().mutex.unlock();
  }
};

BlockPool::Arenas& BlockPool::arenas() {
  static auto* const all = new Arenas;  // never destroyed: a block may outlive statics
  return *all;
}

BlockPool::BlockPool() {
  Arenas& known = arenas();
  const std::lock_guard opening(known.mutex);
  for (Arena& arena : known.open()) {
    const std::lock_guard lock(arena.mutex);
    if (!std::exchange(arena.has_owner, true)) {
      arena_ = &arena;
      return;
    }
  }
  const std::span<char> range =
      known.num_open < kMaxArenas ? reserve_addresses() : std::span<char>();
  if (!range.empty()) {
    arena_ = &known.all[known.num_open];
    arena_->open(range);
    arena_->has_owner = true;
    ++known.num_open;
  }
}

BlockPool::~BlockPool() {
  if (arena_ != nullptr) {
    const std::lock_guard lock(arena_->mutex);
    arena_->has_owner = false;
    arena_->return_free_pages();
  }
}

void* BlockPool::allocate(std::size_t bytes) {
  if (arena_ == nullptr) {
    return nullptr;
  }
  const std::lock_guard lock(arena_->mutex);
  return arena_->allocate(bytes);
}

bool BlockPool::deallocate(void* block) {
  for (Arena& arena : arenas().open()) {
    if (arena.contains(block)) {
      const std::lock_guard lock(arena.mutex);
      arena.deallocate(block);
      return true;
    }
  }
  return false;
}

void BlockPool::return_free_pages() {
  for (Arena& arena : arenas().open()) {
    const std::lock_guard lock(arena.mutex);
    arena.return_free_pages();
  }
}

bool BlockPool::is_wanted() { return g_pools_wanted; }
void BlockPool::set_wanted(bool wanted) { g_pools_wanted = wanted; }

}  // namespace millrace
