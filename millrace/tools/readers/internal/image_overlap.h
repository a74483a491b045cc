// Finds test images that are also training images, which make the test accuracy too high.
#pragma once

#include <optional>
#include <string>

#include "millrace/tools/readers/internal/image_sets.h"

namespace millrace::internal {

// A warning if a test image is the same file as a training image, or has the same bytes. Only files
// of equal size are read, up to 256 MiB in all. Files that cannot be read are left to the loader.
std::optional<std::string> overlap_warning(const ImageSets& sets);

}  // namespace millrace::internal
