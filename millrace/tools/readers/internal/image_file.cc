#include "millrace/tools/readers/internal/image_file.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <cerrno>
#include <cstdio>
#include <cstring>
#include <filesystem>
#include <memory>

#include "millrace/base/error.h"
#include "millrace/tools/readers/internal/stored_image.h"

namespace millrace::internal {
namespace {

StoredImage decode_by_signature(const std::string& path, ImagePart part, bool version_1) {
  std::error_code ignored;
  if (!std::filesystem::is_regular_file(path, ignored)) {
    throw Error(ErrorCode::kBadFile, "expected an image, found no such file");
  }
  const std::unique_ptr<std::FILE, int (*)(std::FILE*)> file(std::fopen(path.c_str(), "rbe"),
                                                             std::fclose);
  if (file == nullptr) {
    throw Error(ErrorCode::kBadFile, fmt::format("cannot open: {}", std::strerror(errno)));
  }
  std::string start(4, '\0');
  start.resize(std::fread(start.data(), 1, start.size(), file.get()));
  if (std::fseek(file.get(), 0, SEEK_SET) != 0) {
    throw Error(ErrorCode::kBadFile, fmt::format("cannot read: {}", std::strerror(errno)));
  }
  if (start == "\x89PNG") {
    return version_1 && part == ImagePart::kPixels ? decode_png_as_srgb(file.get())
                                                   : decode_png(file.get(), part);
  }
  if (start.starts_with("\xFF\xD8\xFF")) {
    return decode_jpeg(file.get(), part);
  }
  throw Error(ErrorCode::kBadFile,
              fmt::format("expected a PNG or JPEG image, found {}; convert or remove it",
                          start.empty() ? "an empty file" : "a file with neither signature"));
}

StoredImage read_stored(const std::string& path, ImagePart part, const ImageDecoding& decoding) {
  try {
    StoredImage image = decode_by_signature(path, part, decoding.version_1);
    if (decoding.version_1) {
      image.orientation = 1;
    }
    return image;
  } catch (Error& error) {
    throw error.in_file(path);
  }
}

int64_t colour_channels(const StoredImage& image) { return image.components < 3 ? 1 : 3; }

// Applies the last component, which is alpha or CMYK's black, to the others.
at::Tensor flattened(const StoredImage& image, int background) {
  const int64_t channels = colour_channels(image);
  if (channels == image.components) {
    return image.pixels;
  }
  at::Tensor result = at::empty({image.height, image.width, channels}, at::kByte);
  const uint8_t* in = image.pixels.data_ptr<uint8_t>();
  uint8_t* out = result.data_ptr<uint8_t>();
  const int behind = image.cmyk ? 0 : background;
  for (int64_t i = 0; i < image.height * image.width; ++i, in += image.components) {
    const int weight = in[channels];
    for (int64_t c = 0; c < channels; ++c) {
      *out++ = static_cast<uint8_t>((in[c] * weight + behind * (255 - weight) + 127) / 255);
    }
  }
  return result;
}

// ITU-R 601 luma, in Pillow's fixed-point arithmetic.
at::Tensor to_grey(const at::Tensor& rgb) {
  at::Tensor grey = at::empty({rgb.size(0), rgb.size(1), 1}, at::kByte);
  const uint8_t* in = rgb.data_ptr<uint8_t>();
  uint8_t* out = grey.data_ptr<uint8_t>();
  const int64_t count = grey.numel();
  for (int64_t i = 0; i < count; ++i, in += 3) {
    out[i] = static_cast<uint8_t>((in[0] * 19595 + in[1] * 38470 + in[2] * 7471 + 0x8000) >> 16);
  }
  return grey;
}

bool swaps_sides(int orientation) { return orientation >= 5; }

// `pixels` are [height, width, channels].
at::Tensor upright(at::Tensor pixels, int orientation) {
  if (swaps_sides(orientation)) {
    pixels = pixels.transpose(0, 1);
  }
  switch ((orientation - 1) % 4) {
    case 1:
      return pixels.flip({1});
    case 2:
      return pixels.flip({0, 1});
    case 3:
      return pixels.flip({0});
    default:
      return pixels;
  }
}

}  // namespace

at::Tensor read_image(const std::string& path, const ImageDecoding& decoding) {
  const StoredImage image = read_stored(path, ImagePart::kPixels, decoding);
  at::Tensor pixels = flattened(image, decoding.background);
  if (decoding.channels == 1 && pixels.size(2) == 3) {
    pixels = to_grey(pixels);
  }
  pixels = upright(pixels, image.orientation).permute({2, 0, 1});
  return decoding.channels == 3 ? pixels.expand({3, -1, -1}) : pixels;
}

std::vector<int64_t> read_image_shape(const std::string& path, const ImageDecoding& decoding) {
  const StoredImage image = read_stored(path, ImagePart::kHeader, decoding);
  const bool swaps = swaps_sides(image.orientation);
  return {decoding.channels != 0 ? decoding.channels : colour_channels(image),
          swaps ? image.width : image.height, swaps ? image.height : image.width};
}

std::string describe_image(at::IntArrayRef shape) {
  return fmt::format("{}x{} {}", shape[2], shape[1], shape[0] == 1 ? "grey" : "colour");
}

}  // namespace millrace::internal
