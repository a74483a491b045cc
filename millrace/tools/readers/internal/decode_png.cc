#include <fmt/format.h>
#include <png.h>

#include <array>
#include <csetjmp>
#include <memory>
#include <new>

#include "millrace/base/error.h"
#include "millrace/tools/readers/internal/exif.h"
#include "millrace/tools/readers/internal/stored_image.h"

namespace millrace::internal {
namespace {

Error damaged_png(const char* reason) {
  return {ErrorCode::kBadFile, fmt::format("damaged PNG image: {}; replace or remove it", reason)};
}

// libpng reports errors with longjmp, so the functions that call it hold no object that has a
// destructor.
class PngDecoder {
 public:
  PngDecoder()
      : png_(png_create_read_struct(PNG_LIBPNG_VER_STRING, this, fail, ignore)),
        info_(png_create_info_struct(png_)) {
    if (info_ == nullptr) {
      png_destroy_read_struct(&png_, nullptr, nullptr);
      throw std::bad_alloc();
    }
  }
  ~PngDecoder() { png_destroy_read_struct(&png_, &info_, nullptr); }
  PngDecoder(const PngDecoder&) = delete;
  PngDecoder& operator=(const PngDecoder&) = delete;

  void read(std::FILE* file, ImagePart part, StoredImage& image) {
    if (setjmp(png_jmpbuf(png_)) != 0) {
      throw damaged_png(std::feof(file) != 0 ? "the file is truncated" : message_.data());
    }
    png_init_io(png_, file);
    png_read_info(png_, info_);
    image.set_size(png_get_image_height(png_, info_), png_get_image_width(png_, info_));
    png_set_expand(png_);  // palettes, fewer than 8 bits, and a colour that stands for transparent
    png_set_strip_16(png_);
    const int passes = png_set_interlace_handling(png_);
    png_read_update_info(png_, info_);
    image.components = png_get_channels(png_, info_);
    if (part == ImagePart::kHeader) {
      return;
    }
    uint8_t* pixels = image.allocate();
    for (int pass = 0; pass < passes; ++pass) {
      for (int64_t y = 0; y < image.height; ++y) {
        png_read_row(png_, pixels + y * image.width * image.components, nullptr);
      }
    }
  }

  // EXIF data may follow the pixels. Damage there loses no pixel.
  void read_trailer() {
    if (setjmp(png_jmpbuf(png_)) == 0) {
      png_read_end(png_, info_);
    }
  }

  int orientation() const {
    png_uint_32 size = 0;
    png_bytep exif = nullptr;
    return png_get_eXIf_1(png_, info_, &size, &exif) != 0
               ? exif_orientation({reinterpret_cast<const char*>(exif), size})
               : 1;
  }

 private:
  static void fail(png_structp png, png_const_charp reason) {
    auto& message = static_cast<PngDecoder*>(png_get_error_ptr(png))->message_;
    std::snprintf(message.data(), message.size(), "%s", reason);
    png_longjmp(png, 1);
  }
  static void ignore(png_structp /*png*/, png_const_charp /*warning*/) {}

  std::array<char, 256> message_{};
  png_structp png_;
  png_infop info_;
};

}  // namespace

StoredImage decode_png(std::FILE* file, ImagePart part) {
  StoredImage image;
  PngDecoder decoder;
  decoder.read(file, part, image);
  if (part == ImagePart::kPixels) {
    decoder.read_trailer();
  }
  image.orientation = decoder.orientation();
  return image;
}

StoredImage decode_png_as_srgb(std::FILE* file) {
  png_image png{};
  png.version = PNG_IMAGE_VERSION;
  const std::unique_ptr<png_image, void (*)(png_imagep)> release(&png, png_image_free);
  if (png_image_begin_read_from_stdio(&png, file) == 0) {
    throw damaged_png(png.message);
  }
  const bool colour = (png.format & PNG_FORMAT_FLAG_COLOR) != 0;
  png.format = colour ? PNG_FORMAT_RGB : PNG_FORMAT_GRAY;
  StoredImage image;
  image.set_size(png.height, png.width);
  image.components = colour ? 3 : 1;
  const png_color black{0, 0, 0};
  if (png_image_finish_read(&png, &black, image.allocate(), 0, nullptr) == 0) {
    throw damaged_png(png.message);
  }
  return image;
}

}  // namespace millrace::internal
