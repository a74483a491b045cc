// Images side by side in one PNG file.
#pragma once

#include <cstdint>
#include <string>

#include "millrace/data/dataset.h"

namespace millrace {

// The file's bytes for `images` [count, channels, height, width], row by row and two pixels apart.
// Values outside `range` are clamped; an empty range stands for the images' own. Throws
// Error(kUnsupported) unless there are 1 or 3 channels, and kDiverged for values that are not
// finite.
std::string encode_image_grid(const at::Tensor& images, const PixelRange& range, int64_t columns);

}  // namespace millrace
