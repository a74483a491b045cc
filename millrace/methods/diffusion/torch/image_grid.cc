#include "millrace/methods/diffusion/torch/image_grid.h"

#include <ATen/ops/full.h>
#include <fmt/format.h>
#include <png.h>

#include <algorithm>
#include <limits>

namespace millrace {
namespace {

constexpr int64_t kGridGap = 2;
constexpr int64_t kGridGapGrey = 128;

at::Tensor to_pixels(const at::Tensor& images, const PixelRange& range) {
  const at::Tensor values = images.to(at::kDouble).clone();
  const auto lowest = values.min().item<double>();
  const auto highest = values.max().item<double>();
  for (int64_t channel = 0; channel < values.size(1); ++channel) {
    const double black = range.black.empty() ? lowest : range.black.at(channel);
    const double white = range.white.empty() ? highest : range.white.at(channel);
    values.select(1, channel)
        .sub_(black)
        .div_(std::max(white - black, std::numeric_limits<double>::epsilon()));
  }
  return values.mul(255).round().clamp(0, 255).to(at::kByte);
}

// uint8 [height, width, channels].
at::Tensor arrange_in_grid(const at::Tensor& pixels, int64_t columns) {
  const int64_t count = pixels.size(0);
  const int64_t row_pitch = pixels.size(2) + kGridGap;
  const int64_t column_pitch = pixels.size(3) + kGridGap;
  const int64_t rows = (count + columns - 1) / columns;
  at::Tensor grid =
      at::full({rows * row_pitch - kGridGap, columns * column_pitch - kGridGap, pixels.size(1)},
               kGridGapGrey, at::kByte);
  for (int64_t i = 0; i < count; ++i) {
    const int64_t row = i / columns;
    grid.narrow(0, row * row_pitch, pixels.size(2))
        .narrow(1, (i % columns) * column_pitch, pixels.size(3))
        .copy_(pixels.select(0, i).permute({1, 2, 0}));
  }
  return grid;
}

std::string encode_png(const at::Tensor& pixels) {
  png_image image{};
  image.version = PNG_IMAGE_VERSION;
  image.height = static_cast<png_uint_32>(pixels.size(0));
  image.width = static_cast<png_uint_32>(pixels.size(1));
  image.format = pixels.size(2) == 1 ? PNG_FORMAT_GRAY : PNG_FORMAT_RGB;
  png_alloc_size_t size = 0;
  const auto write_to = [&](void* memory) {
    if (png_image_write_to_memory(&image, memory, &size, /*convert_to_8_bit=*/0,
                                  pixels.const_data_ptr(), /*row_stride=*/0, nullptr) == 0) {
      throw Error(ErrorCode::kUnsupported,
                  fmt::format("cannot encode a PNG of {}x{} pixels: {}; generate fewer images",
                              pixels.size(1), pixels.size(0), std::string(image.message)));
    }
  };
  write_to(nullptr);  // only computes the size
  std::string bytes(size, '\0');
  write_to(bytes.data());
  return bytes;
}

}  // namespace

std::string encode_image_grid(const at::Tensor& images, const PixelRange& range, int64_t columns) {
  if (images.size(1) != 1 && images.size(1) != 3) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("a PNG grid needs images of 1 or 3 channels, found {}; use --tensors "
                            "without --out",
                            images.size(1)));
  }
  if (!images.isfinite().all().item<bool>()) {
    throw Error(ErrorCode::kDiverged,
                "the generated images are not finite; use a checkpoint whose loss is finite");
  }
  return encode_png(arrange_in_grid(to_pixels(images, range), columns));
}

}  // namespace millrace
