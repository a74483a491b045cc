// Codec quantize8 as stage boundaries use it.
#pragma once

#include <memory>

#include "millrace/collective/codec.h"

namespace millrace {

// Has a float32 scale for every 64 values. A pretrained transformer has a few activations that are
// a thousand times the typical one, so one scale for a whole tensor rounds most values to zero.
std::unique_ptr<Codec> make_grouped_quantize8();

}  // namespace millrace
