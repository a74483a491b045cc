#include "millrace/methods/accelerator/granularity.h"

#include <vector>

namespace millrace::accelerator {
namespace {

int64_t& extent_along(FeatureMap& map, FeatureAxis axis) {
  if (axis == FeatureAxis::kChannel) {
    return map.channels;
  }
  return axis == FeatureAxis::kRow ? map.height : map.width;
}

// A loop of one iteration orders nothing.
std::vector<FeatureAxis> effective_loops(FeatureMap tensor, const FeatureOrder& order) {
  std::vector<FeatureAxis> loops(order.begin(), order.end());
  std::erase_if(loops, [&tensor](FeatureAxis axis) { return extent_along(tensor, axis) == 1; });
  return loops;
}

FeatureOrder feature_order_of(const LayerShape& layer, bool by_pixel) {
  using enum FeatureAxis;
  if (layer.weights() > layer.input_elements() + layer.output_elements()) {
    return {kChannel, kRow, kColumn};
  }
  return by_pixel ? FeatureOrder{kRow, kColumn, kChannel} : FeatureOrder{kRow, kChannel, kColumn};
}

}  // namespace

FeatureMap finest_tile(const FeatureMap& tensor, const FeatureOrder& written,
                       const FeatureOrder& read) {
  const std::vector<FeatureAxis> producer = effective_loops(tensor, written);
  const std::vector<FeatureAxis> consumer = effective_loops(tensor, read);
  FeatureMap tile = tensor;
  for (std::size_t i = 0; i < producer.size() && producer[i] == consumer[i]; ++i) {
    extent_along(tile, producer[i]) = 1;
  }
  return tile;
}

FeatureMap forwarded_tile(const LayerShape& producer, const LayerShape& consumer) {
  if (consumer.window_share() >= 1) {
    return consumer.input;
  }
  const bool by_pixel = consumer.kernel_area() == 1 && producer.output == consumer.input;
  return finest_tile(consumer.input, feature_order_of(producer, true),
                     feature_order_of(consumer, by_pixel));
}

}  // namespace millrace::accelerator
