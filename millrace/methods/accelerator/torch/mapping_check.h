// `millrace map --verify`: computes the layers as a mapping divides them, on random float64 tensors
// of the network's shapes, and compares the results with those of whole layers.
#pragma once

#include "millrace/methods/accelerator/fpdeep.h"
#include "millrace/methods/accelerator/pipeorgan.h"

namespace millrace {

struct MappingCheck {
  static constexpr double kTolerance = 1e-12;

  int computations = 0;
  int skipped = 0;        // computations with a layer of more than 2^24 weights
  double difference = 0;  // the largest max|a-b| / max|b|

  bool passed() const { return difference <= kTolerance; }
};

// Trains each divided layer in its slices, and streams all layers in chains of up to four.
MappingCheck check_mapping(const accelerator::Network& network,
                           const accelerator::FpdeepMapping& mapping);

// Runs each pipelined segment in tiles of one row.
MappingCheck check_mapping(const accelerator::Network& network,
                           const accelerator::SegmentMapping& mapping);

}  // namespace millrace
