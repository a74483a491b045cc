#include "millrace/methods/accelerator/segment_cost.h"

#include <algorithm>
#include <map>
#include <utility>

#include "millrace/methods/accelerator/granularity.h"

namespace millrace::accelerator {
namespace {

// Of the edges with one end in the segment. A tensor with several consumers counts once.
double crossing_elements(const std::vector<NetworkEdge>& edges, const PipelineSegment& segment) {
  std::map<int, int64_t> tensors;
  for (const NetworkEdge& edge : edges) {
    if (segment.holds(edge.from) != segment.holds(edge.to)) {
      tensors[edge.from] = std::max(tensors[edge.from], edge.elements);
    }
  }
  double sum = 0;
  for (const auto& tensor : tensors) {
    sum += static_cast<double>(tensor.second);
  }
  return sum;
}

std::vector<NetworkEdge> edges_through_dram(const Network& network, const PeArray& array) {
  std::vector<NetworkEdge> edges = network.edges();
  std::erase_if(edges, [&](const NetworkEdge& edge) {
    return edge.from >= 0 && edge.to == edge.from + 1 && edge.to < std::ssize(network.layers) &&
           edge.elements <= array.buffer_bytes / 2 / array.element_bytes;
  });
  return edges;
}

void count_segment_bytes(const Network& network, const PeArray& array, PipelineSegment& segment) {
  double dram = crossing_elements(edges_through_dram(network, array), segment);
  double buffer = boundary_elements(network, segment.first, segment.end);
  for (int l = segment.first; l < segment.end; ++l) {
    const LayerShape& layer = network.layers[l];
    dram += static_cast<double>(layer.weights());
    buffer += static_cast<double>(layer.weights());
    if (l == segment.first) {
      continue;
    }
    const int64_t window =
        forwarded_tile(network.layers[layer.source], layer).elements() * layer.vertical.span();
    if (window > segment.pes[l - segment.first] * array.register_bytes / array.element_bytes) {
      segment.fine_grained = false;
      buffer += 2 * static_cast<double>(layer.input_elements());
    }
  }
  segment.dram_bytes = dram * static_cast<double>(array.element_bytes);
  segment.buffer_bytes = buffer * static_cast<double>(array.element_bytes);
}

}  // namespace

double boundary_elements(const Network& network, int first, int end) {
  return crossing_elements(network.edges(), {first, end});
}

MeshTraffic segment_traffic(const Network& network, const PipelineSegment& segment,
                            const PeArray& array) {
  const PePlacement placement = place_layers(segment.pes, segment.organization, array);
  MeshTraffic traffic(array);
  for (const NetworkEdge& edge : network.edges()) {
    if (segment.holds(edge.from) && segment.holds(edge.to)) {
      traffic.send(placement[edge.from - segment.first], placement[edge.to - segment.first],
                   static_cast<double>(edge.elements * array.element_bytes));
    }
  }
  return traffic;
}

PipelineSegment simulate_segment(const Network& network, int first, int end,
                                 SpatialOrganization organization, const PeArray& array) {
  std::vector<double> work;
  for (int l = first; l < end; ++l) {
    work.push_back(network.layers[l].multiplications());
  }
  PipelineSegment segment{first, end, organization, divide_pes(work, array.size())};
  count_segment_bytes(network, array, segment);
  const MeshTraffic traffic = segment_traffic(network, segment, array);
  segment.hottest_link_bytes = traffic.hottest_link_bytes();
  segment.mean_hops = traffic.mean_hops();

  const auto bound = [&segment](const char* limit, double amount, int64_t per_cycle) {
    if (const double cycles = amount / static_cast<double>(per_cycle); cycles > segment.cycles) {
      segment.cycles = cycles;
      segment.limit = limit;
    }
  };
  for (std::size_t l = 0; l < work.size(); ++l) {
    bound("compute", work[l] / segment.pes[l], array.multipliers);
  }
  bound("link", segment.hottest_link_bytes, array.link_bytes_per_cycle);
  bound("buffer", segment.buffer_bytes, array.buffer_bytes_per_cycle);
  bound("DRAM", segment.dram_bytes, array.dram_bytes_per_cycle);
  return segment;
}

}  // namespace millrace::accelerator
