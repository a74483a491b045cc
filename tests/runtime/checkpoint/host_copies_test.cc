#include "millrace/runtime/checkpoint/host_copies.h"

#include <ATen/ops/arange.h>
#include <gtest/gtest.h>

namespace millrace {
namespace {

TEST(HostCopies, CopiesAreContiguousAndIndependentOfTheirSources) {
  const at::Tensor matrix = at::arange(15, at::kFloat).view({3, 5}).t();
  const at::Tensor expected = matrix.clone();
  const at::Tensor counts = at::arange(3, at::kLong);
  HostCopies copies;
  ASSERT_TRUE(copies.reserve(HostCopies::padded(60) + HostCopies::padded(24)));
  const at::Tensor first = copies.add(matrix);
  const at::Tensor second = copies.add(counts);
  matrix.zero_();
  EXPECT_TRUE(first.is_contiguous());
  EXPECT_TRUE(first.equal(expected));
  EXPECT_TRUE(second.equal(counts));
}

TEST(HostCopies, ALaterSaveReusesTheMemory) {
  constexpr int64_t kElements = 10'000'001;  // enough for several threads to fault the pages in
  const at::Tensor values = at::arange(kElements, at::kInt);
  HostCopies copies;
  ASSERT_TRUE(copies.reserve(HostCopies::padded(4 * kElements)));
  const void* address = copies.add(values).data_ptr();
  copies.clear();
  ASSERT_TRUE(copies.reserve(HostCopies::padded(4 * kElements)));
  const at::Tensor copy = copies.add(values.neg_());
  EXPECT_EQ(copy.data_ptr(), address);
  EXPECT_TRUE(copy.equal(values));
}

TEST(HostCopies, ReportsMemoryThatTheSystemRefuses) {
  HostCopies copies;
  EXPECT_FALSE(copies.reserve(int64_t{1} << 60));
  EXPECT_EQ(copies.capacity_bytes(), 0);
}

}  // namespace
}  // namespace millrace
