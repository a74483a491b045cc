#include <fmt/format.h>

#include <array>
#include <csetjmp>
#include <cstddef>
#include <cstdio>
#include <string_view>
// jpeglib.h uses size_t and FILE without including their headers.
#include <jpeglib.h>
// jerror.h numbers its messages by the configuration that jpeglib.h includes.
#include <jerror.h>

#include "millrace/base/error.h"
#include "millrace/tools/readers/internal/exif.h"
#include "millrace/tools/readers/internal/stored_image.h"

namespace millrace::internal {
namespace {

// libjpeg reports errors with longjmp, so the functions that call it hold no object that has a
// destructor.
class JpegDecoder {
 public:
  JpegDecoder() {
    info_.err = jpeg_std_error(&errors_);
    info_.client_data = this;
    errors_.error_exit = fail;
    errors_.emit_message = warn;
  }
  ~JpegDecoder() { jpeg_destroy_decompress(&info_); }
  JpegDecoder(const JpegDecoder&) = delete;
  JpegDecoder& operator=(const JpegDecoder&) = delete;

  void read(std::FILE* file, ImagePart part, StoredImage& image) {
    if (setjmp(on_error_) != 0) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("damaged JPEG image: {}; replace or remove it", message_.data()));
    }
    jpeg_create_decompress(&info_);
    jpeg_stdio_src(&info_, file);
    jpeg_save_markers(&info_, JPEG_APP0 + 1, 0xFFFF);
    jpeg_read_header(&info_, TRUE);
    image.set_size(info_.image_height, info_.image_width);
    image.orientation = orientation();
    image.cmyk = info_.num_components == 4;
    image.components = image.cmyk ? 4 : info_.num_components == 1 ? 1 : 3;
    if (part == ImagePart::kHeader) {
      return;
    }
    info_.out_color_space = image.cmyk ? JCS_CMYK : image.components == 1 ? JCS_GRAYSCALE : JCS_RGB;
    single_scan_ = jpeg_has_multiple_scans(&info_) == FALSE && info_.arith_code == FALSE;
    jpeg_start_decompress(&info_);
    uint8_t* pixels = image.allocate();
    while (info_.output_scanline < info_.output_height) {
      uint8_t* row = pixels + info_.output_scanline * image.width * image.components;
      jpeg_read_scanlines(&info_, &row, 1);
    }
  }

 private:
  int orientation() const {
    for (jpeg_saved_marker_ptr marker = info_.marker_list; marker != nullptr;
         marker = marker->next) {
      const std::string_view data(reinterpret_cast<const char*>(marker->data), marker->data_length);
      if (data.starts_with("Exif")) {
        return exif_orientation(data);
      }
    }
    return 1;
  }

  bool loses_no_pixel(int warning) const {
    // If pixels are missing from a single scan, JWRN_HIT_MARKER follows JWRN_JPEG_EOF.
    return warning == JWRN_EXTRANEOUS_DATA || warning == JWRN_JFIF_MAJOR ||
           warning == JWRN_ADOBE_XFORM || warning == JWRN_NOT_SEQUENTIAL ||
           (warning == JWRN_JPEG_EOF && single_scan_);
  }

  static void fail(j_common_ptr info) {
    auto* decoder = static_cast<JpegDecoder*>(info->client_data);
    info->err->format_message(info, decoder->message_.data());
    std::longjmp(decoder->on_error_, 1);
  }

  static void warn(j_common_ptr info, int level) {
    if (level < 0 &&
        !static_cast<JpegDecoder*>(info->client_data)->loses_no_pixel(info->err->msg_code)) {
      fail(info);
    }
  }

  jpeg_decompress_struct info_{};
  jpeg_error_mgr errors_{};
  std::jmp_buf on_error_{};
  std::array<char, JMSG_LENGTH_MAX> message_{};
  bool single_scan_ = false;
};

}  // namespace

StoredImage decode_jpeg(std::FILE* file, ImagePart part) {
  StoredImage image;
  JpegDecoder().read(file, part, image);
  return image;
}

}  // namespace millrace::internal
