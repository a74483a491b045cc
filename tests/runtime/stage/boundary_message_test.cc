#include "millrace/runtime/stage/boundary_message.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/equal.h>
#include <gmock/gmock.h>

#include "millrace/planning/collective/boundary_codec.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

// Not contiguous, of shape [4, 3], and not representable in bfloat16.
at::Tensor transposed_sevenths() { return at::arange(12, at::kFloat).div(7).view({3, 4}).t(); }

TEST(BoundaryMessage, OnlyADynamicShapeTravelsWithTheValues) {
  const std::shared_ptr<const Codec> codec = make_link_codec({.name = "bf16"});
  const at::Tensor tensor = transposed_sevenths();
  const at::Tensor rounded = tensor.to(at::kBFloat16).to(at::kFloat);

  const TensorSpec fixed{.sample_shape = {3}};
  const at::Tensor bare = encode_boundary(*codec, fixed, tensor);
  EXPECT_EQ(bare.numel(), 24);
  EXPECT_TRUE(at::equal(decode_boundary(*codec, fixed, 4, bare), rounded));

  const TensorSpec dynamic{.sample_shape = {9, 9}, .dynamic = true};
  const at::Tensor shaped = encode_boundary(*codec, dynamic, tensor);
  EXPECT_EQ(shaped.numel(), 3 * 8 + 24);
  EXPECT_TRUE(at::equal(decode_boundary(*codec, dynamic, 1, shaped), rounded));
}

// Six rows of 16 doubles, of which three differ.
at::Tensor repeated_rows() {
  return at::arange(48, at::kDouble).view({1, 3, 16}).repeat({2, 1, 1});
}

TEST(BoundaryMessage, EqualRowsTravelOnce) {
  const at::Tensor message = encode_distinct_rows(repeated_rows());
  EXPECT_EQ(message.numel(), 4 * 8 + 6 * 4 + 3 * 16 * 8);
  EXPECT_TRUE(at::equal(decode_distinct_rows(at::kDouble, message), repeated_rows()));

  const at::Tensor distinct = repeated_rows()[0];
  EXPECT_TRUE(encode_distinct_rows(distinct).is_same(distinct));
}

TEST(BoundaryMessage, ATruncatedMessageOfRowsIsRejected) {
  const at::Tensor message = encode_distinct_rows(repeated_rows());
  for (const int64_t length : {0, 20, 32, 52, 439}) {
    const Error error =
        caught([&] { decode_distinct_rows(at::kDouble, message.narrow(0, 0, length)); });
    EXPECT_THAT(error.message(), ::testing::HasSubstr("message")) << length;
  }
}

TEST(BoundaryMessage, AMessageOfAnotherSizeIsRejected) {
  const std::shared_ptr<const Codec> codec = make_link_codec({.name = "bf16"});
  const TensorSpec dynamic{.sample_shape = {3}, .dynamic = true};
  const at::Tensor message = encode_boundary(*codec, dynamic, transposed_sevenths());
  for (const int64_t length : {0, 12, 24, 46}) {
    const Error error =
        caught([&] { decode_boundary(*codec, dynamic, 4, message.narrow(0, 0, length)); });
    EXPECT_THAT(error.message(), ::testing::HasSubstr("a compressed message")) << length;
  }
}

TEST(BoundaryMessage, MasksAndIndicesAreNotCompressed) {
  EXPECT_TRUE(is_compressible({.sample_shape = {3}}));
  EXPECT_FALSE(is_compressible({.sample_shape = {3}, .has_gradient = false}));
  EXPECT_FALSE(is_compressible({.sample_shape = {3}, .dtype = at::kLong}));
}

}  // namespace
}  // namespace millrace
