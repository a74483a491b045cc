// The orientation tag of EXIF data. Pure.
#pragma once

#include <string_view>

namespace millrace::internal {

// `exif` is a TIFF structure, optionally after "Exif\0\0". Returns 1 to 8; 1 (upright) if the tag
// is missing or the data is damaged.
int exif_orientation(std::string_view exif);

}  // namespace millrace::internal
