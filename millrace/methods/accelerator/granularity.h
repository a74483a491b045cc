// PipeOrgan's granularity: the smallest tile that a producer can hand to its consumer.
#pragma once

#include <array>

#include "millrace/methods/accelerator/network.h"

namespace millrace::accelerator {

enum class FeatureAxis { kChannel, kRow, kColumn };
using FeatureOrder = std::array<FeatureAxis, 3>;  // the outermost loop first

// Both layers finish these tiles one after the other, in the same order.
FeatureMap finest_tile(const FeatureMap& tensor, const FeatureOrder& written,
                       const FeatureOrder& read);

// The tile of the consumer's input. A layer with more weights than activations loops over channels
// first, to reuse its weights. Others loop over rows first, and then over pixels unless a window
// or a change of shape needs whole rows.
FeatureMap forwarded_tile(const LayerShape& producer, const LayerShape& consumer);

}  // namespace millrace::accelerator
