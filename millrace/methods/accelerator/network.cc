#include "millrace/methods/accelerator/network.h"

#include <algorithm>

namespace millrace::accelerator {

double LayerShape::window_share() const {
  const double share = static_cast<double>(vertical.span()) / static_cast<double>(input.height);
  return needs_whole_input ? 1 : std::min(1.0, share);
}

std::vector<NetworkEdge> Network::edges() const {
  const int count = static_cast<int>(layers.size());
  std::vector<NetworkEdge> all;
  for (int l = 0; l < count; ++l) {
    all.push_back({layers[l].source, l, layers[l].input_elements()});
    for (const SkipInput& skip : layers[l].skips) {
      all.push_back({skip.source, l, skip.elements});
    }
  }
  all.push_back({count - 1, count, layers.back().output_elements()});
  return all;
}

}  // namespace millrace::accelerator
