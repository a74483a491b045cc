#include "millrace/tools/readers/internal/image_loader.h"

#include <ATen/ops/_upsample_bilinear2d_aa.h>
#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/tools/readers/internal/normalization.h"

namespace millrace::internal {
namespace {

constexpr std::array kResizeNames = {"none", "stretch", "crop"};  // of ImageLoader::Resize

// Height and width; empty if images keep their size.
std::vector<int64_t> read_size(Reader& options) {
  const std::vector<double> sides = number_or_list(options, "size", 0);
  if (sides == std::vector<double>{0}) {
    return {};
  }
  const auto valid = [](double side) {
    return side >= 1 && side <= kMaxImageSide && side == std::floor(side);
  };
  if (sides.empty() || sides.size() > 2 || !std::ranges::all_of(sides, valid)) {
    throw options.error("size", fmt::format("expected a number of pixels or [height, width], each "
                                            "1 to {}, found {}",
                                            kMaxImageSide, to_json(*options.raw("size"), -1)));
  }
  return {static_cast<int64_t>(sides.front()), static_cast<int64_t>(sides.back())};
}

// The antialiased filter is Pillow's BILINEAR.
at::Tensor scaled(const at::Tensor& image, int64_t height, int64_t width) {
  if (image.size(1) == height && image.size(2) == width) {
    return image;
  }
  const at::Tensor batch = image.unsqueeze(0).contiguous(at::MemoryFormat::ChannelsLast);
  return at::_upsample_bilinear2d_aa(batch, {height, width}, /*align_corners=*/false).squeeze(0);
}

}  // namespace

ImageLoader::ImageLoader(Reader& options, std::string first, bool version_1)
    : first_(std::move(first)) {
  const std::vector<int64_t> size = read_size(options);
  const std::string resize = options.text("resize", "stretch");
  if (resize != "stretch" && resize != "crop") {
    throw options.error(
        "resize", fmt::format("expected \"stretch\" or \"crop\", found {}", in_quotes(resize)));
  }
  if (resize == "crop" && size.empty()) {
    throw options.error("resize", "cropping needs a size; set data.size");
  }
  const int64_t channels = options.integer("channels", 0);
  if (channels != 0 && channels != 1 && channels != 3) {
    throw options.error("channels",
                        fmt::format("expected 1 (grey) or 3 (colour), found {}", channels));
  }
  const int64_t background = options.integer("background", 255);
  if (background < 0 || background > 255) {
    throw options.error("background",
                        fmt::format("expected 0 (black) to 255 (white), found {}", background));
  }
  decoding_ = {channels, static_cast<int>(background), version_1};
  shape_ = read_image(first_, decoding_).sizes().vec();
  if (!size.empty()) {
    resize_ = resize == "crop" ? Resize::kCrop : Resize::kStretch;
    shape_ = {shape_[0], size[0], size[1]};
  }
}

ImageLoader::ImageLoader(std::vector<int64_t> image_shape, ImageDecoding decoding)
    : decoding_(decoding), shape_(std::move(image_shape)) {}

Value ImageLoader::describe() const {
  Value description = Value::map();
  description.set("channels", Value::of(shape_[0]));
  description.set("convert", Value::of(decoding_.channels != 0));
  description.set("background", Value::of(decoding_.background));
  description.set("size", value_list(std::vector<int64_t>{shape_[1], shape_[2]}));
  description.set("resize", Value::of(kResizeNames.at(static_cast<std::size_t>(resize_))));
  description.set("version_1_decoding", Value::of(decoding_.version_1));
  return description;
}

ImageLoader ImageLoader::restore(Reader& description) {
  const int64_t channels = description.integer("channels");
  const int64_t background = description.count("background", 0);
  const std::vector<int64_t> size = read_size(description);
  const auto resize =
      std::find(kResizeNames.begin(), kResizeNames.end(), description.text("resize"));
  if ((channels != 1 && channels != 3) || background > 255 || size.empty() ||
      resize == kResizeNames.end()) {
    throw description.error("",
                            "invalid channels, background, size or resize; use another checkpoint");
  }
  ImageLoader loader({channels, size[0], size[1]},
                     {description.boolean("convert") ? channels : 0, static_cast<int>(background),
                      description.boolean("version_1_decoding")});
  loader.resize_ = static_cast<Resize>(resize - kResizeNames.begin());
  return loader;
}

bool ImageLoader::fits(at::IntArrayRef found) const {
  return resize_ == Resize::kNone ? found.equals(shape_) : found[0] == shape_[0];
}

at::Tensor ImageLoader::load(const std::string& path) const {
  const at::Tensor image = read_image(path, decoding_);
  if (!fits(image.sizes()) && first_.empty()) {
    throw Error(
        ErrorCode::kBadFile,
        fmt::format(
            "expected a {} image like those of the training set, found {}; resize or convert it",
            describe_image(shape_), describe_image(image.sizes())))
        .in_file(path);
  }
  if (!fits(image.sizes())) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("expected images of one size and colour, {} like {}, found {}; set "
                            "data.size to resize all images, and data.channels to 1 or 3 to "
                            "convert them",
                            describe_image(shape_), first_, describe_image(image.sizes())))
        .in_file(path);
  }
  return resized(image).contiguous();
}

at::Tensor ImageLoader::resized(const at::Tensor& image) const {
  const int64_t height = shape_[1];
  const int64_t width = shape_[2];
  if (resize_ != Resize::kCrop) {
    return scaled(image, height, width);
  }
  // torchvision's Resize and CenterCrop, with their rounding.
  const int64_t rows = std::max(height, width * image.size(1) / image.size(2));
  const int64_t columns = std::max(width, height * image.size(2) / image.size(1));
  const auto margin = [](int64_t excess) { return std::lrint(static_cast<double>(excess) / 2); };
  return scaled(image, rows, columns)
      .narrow(1, margin(rows - height), height)
      .narrow(2, margin(columns - width), width);
}

int64_t ImageLoader::check_header(const std::string& path) const {
  const std::vector<int64_t> found = read_image_shape(path, decoding_);
  if (!fits(found)) {
    load(path);  // throws, unless the orientation follows the pixels
  }
  return found[1] * found[2];
}

}  // namespace millrace::internal
