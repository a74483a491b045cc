// Warns when a codec loses much of the values that it encodes. A monitored codec gives the same
// bytes as the plain one. It also decodes a few of its blocks again: often at first, and later one
// in 251. It warns at most once. Thread-safe, like every codec.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <span>
#include <string>

#include "millrace/planning/collective/boundary_codec.h"
#include "millrace/planning/collective/codec.h"

namespace millrace {

// Both are 0 for a block of zeros, and for one that is not finite before or after encoding.
struct SignalLoss {
  // The sum of absolute errors over the sum of magnitudes. Squares would measure only the few huge
  // activations of a pretrained transformer, which survive when all the others become zero.
  double lost = 0;
  double zeroed = 0;  // the share of the nonzero values that become zero
};

// A codec that loses more than this is reported.
inline constexpr double kMostSignalLost = 0.25;

// `bytes` are `values` as the codec encoded them.
SignalLoss signal_loss(const Codec& codec, std::span<const float> values,
                       std::span<const std::byte> bytes);

// Gets one line for the user, on the thread that encodes.
using CodecWarning = std::function<void(const std::string&)>;

LinkCodecs monitor_link_codecs(LinkCodecs codecs, const CodecWarning& warn);
// For the codec of all-reduces. Null stays null.
std::shared_ptr<const Codec> monitor_reduction_codec(std::shared_ptr<const Codec> codec,
                                                     const CodecWarning& warn);

}  // namespace millrace
