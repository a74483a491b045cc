#include "millrace/base/block_pool.h"

#include <gtest/gtest.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstdint>
#include <random>
#include <span>
#include <thread>
#include <vector>

namespace millrace {
namespace {

constexpr std::size_t kPoolTestBytes = 8 << 20;

std::span<char> filled_block(BlockPool& pool, std::size_t bytes, char value) {
  const std::span<char> block(static_cast<char*>(pool.allocate(bytes)), bytes);
  std::ranges::fill(block, value);
  return block;
}

bool middle_is_resident(std::span<char> block) {
  char* middle = &block[block.size() / 2];
  unsigned char state = 0;
  EXPECT_EQ(::mincore(middle - reinterpret_cast<uintptr_t>(middle) % ::getpagesize(), 1, &state),
            0);
  return (state & 1) != 0;
}

TEST(BlockPool, BlocksOfRandomSizesKeepTheirContentsAndTheirGapsMerge) {
  BlockPool pool;
  void* const start = pool.allocate(kPoolTestBytes);
  ASSERT_TRUE(BlockPool::deallocate(start));
  std::mt19937 random(1);
  std::vector<std::span<char>> live;
  for (int round = 0; round < 2000 || !live.empty(); ++round) {
    if (round < 2000 && (live.empty() || random() % 2 == 0)) {
      live.push_back(filled_block(pool, 1 + random() % 20000, static_cast<char>(1 + round % 100)));
      EXPECT_EQ(reinterpret_cast<uintptr_t>(live.back().data()) % 64, 0U);
      continue;
    }
    std::swap(live[random() % live.size()], live.back());
    EXPECT_NE(live.back().front(), 0);
    EXPECT_EQ(std::ranges::count(live.back(), live.back().front()), std::ssize(live.back()));
    EXPECT_TRUE(BlockPool::deallocate(live.back().data()));
    live.pop_back();
    if (round % 50 == 0) {
      BlockPool::return_free_pages();
    }
  }
  void* const again = pool.allocate(kPoolTestBytes);
  EXPECT_EQ(again, start);
  BlockPool::deallocate(again);
}

TEST(BlockPool, FreedPagesStayResidentUntilTheyAreReturned) {
  BlockPool pool;
  const std::span<char> block = filled_block(pool, kPoolTestBytes, 1);
  BlockPool::deallocate(block.data());
  EXPECT_TRUE(middle_is_resident(block));
  BlockPool::return_free_pages();
  EXPECT_FALSE(middle_is_resident(block));
}

TEST(BlockPool, ABlockOutlivesItsPoolAndItsThread) {
  std::span<char> block;
  std::thread([&block] {
    BlockPool pool;
    block = filled_block(pool, kPoolTestBytes, 7);
  }).join();
  EXPECT_EQ(std::ranges::count(block, 7), std::ssize(block));
  EXPECT_TRUE(BlockPool::deallocate(block.data()));
  EXPECT_FALSE(middle_is_resident(block));
}

TEST(BlockPool, RefusesImpossibleSizesAndForeignBlocks) {
  BlockPool pool;
  EXPECT_EQ(pool.allocate(SIZE_MAX), nullptr);
  EXPECT_FALSE(BlockPool::deallocate(&pool));
  EXPECT_FALSE(BlockPool::deallocate(nullptr));
}

}  // namespace
}  // namespace millrace
