// Labelled images as the inputs and targets of a diffusion model
// (methods/diffusion/torch/diffusion.h).
#pragma once

#include <cstdint>

#include "millrace/data/dataset.h"
#include "millrace/methods/diffusion/torch/diffusion.h"

namespace millrace {

// A training image gets a new time and new noise in every epoch; a test image always gets the same.
// Both depend only on the seed, the epoch and the image's index. Throws Error(kInvalidArgument)
// unless each image has one class.
DataSplits with_noise(DataSplits images, const Diffusion& diffusion, uint64_t seed);

}  // namespace millrace
