#include "millrace/methods/diffusion/torch/image_grid.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/full.h>
#include <gtest/gtest.h>
#include <png.h>

#include <limits>

namespace millrace {
namespace {

// [3, height, width]
at::Tensor decode_grid(const std::string& bytes) {
  png_image image{};
  image.version = PNG_IMAGE_VERSION;
  MILLRACE_CHECK(png_image_begin_read_from_memory(&image, bytes.data(), bytes.size()) != 0);
  image.format = PNG_FORMAT_RGB;
  const at::Tensor pixels = at::empty({int64_t{image.height}, int64_t{image.width}, 3}, at::kByte);
  MILLRACE_CHECK(png_image_finish_read(&image, nullptr, pixels.data_ptr(), 0, nullptr) != 0);
  return pixels.permute({2, 0, 1});
}

TEST(ImageGrid, ColourImagesGetTheirPixelsBack) {
  const at::Tensor pixels = at::arange(180, at::kDouble).view({3, 3, 4, 5});
  const at::Tensor images = pixels.div(255);
  images.select(1, 2).mul_(2).sub_(1);
  const PixelRange range{{0, 0, -1}, {1, 1, 1}};
  const at::Tensor grid = decode_grid(encode_image_grid(images, range, 2));
  const at::Tensor expected = at::full({3, 10, 12}, 128, at::kByte);
  expected.narrow(1, 0, 4).narrow(2, 0, 5).copy_(pixels[0]);
  expected.narrow(1, 0, 4).narrow(2, 7, 5).copy_(pixels[1]);
  expected.narrow(1, 6, 4).narrow(2, 0, 5).copy_(pixels[2]);
  EXPECT_TRUE(grid.equal(expected));
}

TEST(ImageGrid, GreyValuesAreClampedToTheRangeOrFillIt) {
  const at::Tensor image = at::arange(4, at::kFloat).view({1, 1, 1, 4});
  const PixelRange range{std::vector<double>(1, 1.0), std::vector<double>(1, 2.0)};
  const at::Tensor clamped = decode_grid(encode_image_grid(image, range, 1))[0][0];
  EXPECT_TRUE(clamped.equal(image.flatten().ge(2).mul(255).to(at::kByte)));
  const at::Tensor filled = decode_grid(encode_image_grid(image, {}, 1))[0][0];
  EXPECT_TRUE(filled.equal(image.flatten().mul(85).to(at::kByte)));
}

TEST(ImageGrid, WhatIsNoPictureIsRejected) {
  EXPECT_THROW(encode_image_grid(at::full({1, 2, 4, 4}, 0.5, at::kFloat), {}, 1), Error);
  const double infinity = std::numeric_limits<double>::infinity();
  EXPECT_THROW(encode_image_grid(at::full({1, 1, 4, 4}, infinity, at::kDouble), {}, 1), Error);
}

}  // namespace
}  // namespace millrace
