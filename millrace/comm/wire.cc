#include "millrace/comm/wire.h"

#include <fmt/format.h>

#include <bit>

namespace millrace {

std::string frame_layout() {
  return fmt::format("frames {:#x} of {} bytes, {}", Frame::kMagic, sizeof(Frame),
                     std::endian::native == std::endian::little ? "little-endian" : "big-endian");
}

}  // namespace millrace
