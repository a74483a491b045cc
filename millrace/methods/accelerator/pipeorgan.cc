#include "millrace/methods/accelerator/pipeorgan.h"

#include <algorithm>
#include <limits>
#include <utility>

#include "millrace/methods/accelerator/granularity.h"

namespace millrace::accelerator {
namespace {

// Whether layer `last` may join the segment of the layers from `first` up to it.
bool may_join_segment(const Network& network, int first, int last, const PeArray& array) {
  const LayerShape& layer = network.layers[last];
  const int depth = last + 1 - first;
  if (depth * depth > array.size() || layer.source < first ||
      forwarded_tile(network.layers[layer.source], layer) == layer.input) {
    return false;
  }
  int64_t weights = 0;
  for (int l = first; l <= last; ++l) {
    weights += network.layers[l].weights();
  }
  return weights <= array.buffer_bytes / 2 / array.element_bytes &&
         static_cast<double>(weights) <= boundary_elements(network, first, last + 1);
}

int deepest_segment_end(const Network& network, int first, const PeArray& array) {
  int end = first + 1;
  while (end < std::ssize(network.layers) && may_join_segment(network, first, end, array)) {
    ++end;
  }
  return end;
}

PipelineSegment organized_segment(const Network& network, int first, int end,
                                  const PeArray& array) {
  using enum SpatialOrganization;
  PipelineSegment best = simulate_segment(network, first, end, kBlocked1d, array);
  for (const SpatialOrganization organization : {kBlocked2d, kStriped, kCheckerboard}) {
    if (best.depth() > 1 && (best.fine_grained || organization == kBlocked2d)) {
      PipelineSegment other = simulate_segment(network, first, end, organization, array);
      if (other.hottest_link_bytes < best.hottest_link_bytes) {
        best = std::move(other);
      }
    }
  }
  return best;
}

PipelineSegment blocked_segment(const Network& network, int first, int end, const PeArray& array) {
  return simulate_segment(network, first, end, SpatialOrganization::kBlocked1d, array);
}

using MakeSegment = PipelineSegment (*)(const Network&, int first, int end, const PeArray&);

SegmentMapping fastest_segments(const Network& network, const PeArray& array, int max_depth,
                                MakeSegment make_segment) {
  const int count = static_cast<int>(network.layers.size());
  // Of the best mapping of the layers from each one on: its cycles and its first segment.
  std::vector<double> cycles(count, std::numeric_limits<double>::infinity());
  cycles.push_back(0);
  std::vector<PipelineSegment> best(count);
  for (int first = count - 1; first >= 0; --first) {
    const int deepest = std::min(first + max_depth, deepest_segment_end(network, first, array));
    for (int end = deepest; end > first; --end) {
      PipelineSegment segment = make_segment(network, first, end, array);
      if (segment.cycles + cycles[end] < cycles[first]) {
        cycles[first] = segment.cycles + cycles[end];
        best[first] = std::move(segment);
      }
    }
  }
  SegmentMapping mapping{array};
  for (int first = 0; first < count; first = best[first].end) {
    mapping.segments.push_back(best[first]);
  }
  return mapping;
}

PeArray as_plain_mesh(PeArray array) {
  array.express_length = 1;
  return array;
}

}  // namespace

double SegmentMapping::cycles() const {
  double sum = 0;
  for (const PipelineSegment& segment : segments) {
    sum += segment.cycles;
  }
  return sum;
}

double SegmentMapping::dram_bytes() const {
  double sum = 0;
  for (const PipelineSegment& segment : segments) {
    sum += segment.dram_bytes;
  }
  return sum;
}

SegmentMapping map_pipeorgan(const Network& network, const PeArray& array) {
  return fastest_segments(network, array, static_cast<int>(network.layers.size()),
                          organized_segment);
}

SegmentMapping map_blocked(const Network& network, const PeArray& array, int depth) {
  return fastest_segments(network, as_plain_mesh(array), depth, blocked_segment);
}

PipeorganComparison::PipeorganComparison(const Network& network, const PeArray& array)
    : pipeorgan(map_pipeorgan(network, array)),
      without_express_links(map_pipeorgan(network, as_plain_mesh(array))),
      blocked(map_blocked(network, array, 2)),
      layer_by_layer(map_blocked(network, array, 1)) {}

}  // namespace millrace::accelerator
