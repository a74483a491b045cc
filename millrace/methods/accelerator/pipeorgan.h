// Maps the inference of a network to an array of PEs, in simulation. Source: PipeOrgan (Garg, Kwon,
// Qin, Chen, Krishna, Lai, 2024). The loop orders, the traffic model and the search over depths are
// our reconstruction.
//
// A segment may grow while the activations at its boundary outweigh its weights, these fit half of
// the buffer, and each layer takes tiles that are smaller than its input. Its depth is at most the
// square root of the number of PEs.
#pragma once

#include <vector>

#include "millrace/methods/accelerator/segment_cost.h"

namespace millrace::accelerator {

// The segments run one after the other.
struct SegmentMapping {
  PeArray array{};
  std::vector<PipelineSegment> segments{};

  double cycles() const;
  double dram_bytes() const;
};

// The fastest division into segments, each in the organization with the least load on its hottest
// link. Only fine-grained segments may interleave their layers.
SegmentMapping map_pipeorgan(const Network& network, const PeArray& array);

// The baselines: the fastest division into segments of up to `depth` layers, in row blocks on a
// plain mesh. Depth 2 is like TANGRAM (Gao et al., ASPLOS 2019), and depth 1 runs layer by layer.
SegmentMapping map_blocked(const Network& network, const PeArray& array, int depth);

struct PipeorganComparison {
  PipeorganComparison(const Network& network, const PeArray& array);

  SegmentMapping pipeorgan;
  SegmentMapping without_express_links;
  SegmentMapping blocked;
  SegmentMapping layer_by_layer;
};

}  // namespace millrace::accelerator
