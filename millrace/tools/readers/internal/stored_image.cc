#include "millrace/tools/readers/internal/stored_image.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include "millrace/base/error.h"
#include "millrace/tools/readers/internal/image_file.h"

namespace millrace::internal {

void StoredImage::set_size(int64_t rows, int64_t columns) {
  if (rows < 1 || columns < 1 || rows > kMaxImageSide || columns > kMaxImageSide) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("expected an image of 1 to {} pixels per side, found {} x {}",
                            kMaxImageSide, columns, rows));
  }
  height = rows;
  width = columns;
}

uint8_t* StoredImage::allocate() {
  pixels = at::empty({height, width, components}, at::kByte);
  return pixels.data_ptr<uint8_t>();
}

}  // namespace millrace::internal
