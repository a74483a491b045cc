// Finds the convolutions and linear layers in forward graphs, and which of them feeds which.
// Private to `model`.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <vector>

#include "millrace/methods/accelerator/network.h"
#include "millrace/model/ir/graph.h"
#include "millrace/model/layer.h"

namespace millrace::internal {

// Where a tensor that depends on the batch comes from.
struct ActivationOrigin {
  int layer = -1;  // of the network: the last one that it depends on
  bool mixes_positions = false;
};
// None for a weight, or what is computed from weights alone.
using ActivationOrigins = std::vector<std::optional<ActivationOrigin>>;

// Appends the layers of one graph to `network`. They get their sizes from set_sizes().
class ProductFinder {
 public:
  // `graphs` and `network` must outlive it.
  ProductFinder(const Layer& layer, const LayerGraphs& graphs, const ActivationOrigins& inputs,
                accelerator::Network& network);

  ActivationOrigins outputs() const;
  // The values whose tensors set_sizes() takes, for one sample.
  const GraphValues& probes() const { return probes_; }
  void set_sizes(at::TensorList probed) const;

 private:
  struct Product {
    std::size_t layer;
    const GraphNode* node;
    std::size_t probe;  // of its input; its output and a convolution's weight follow
  };
  struct Skip {
    std::size_t layer;
    int source;
    std::size_t probe;
  };

  void visit(const GraphNode& node);
  std::optional<ActivationOrigin> add_product(const GraphNode& node);
  std::optional<ActivationOrigin> merge(GraphValues operands);

  std::string name_;
  const LayerGraphs& graphs_;
  accelerator::Network& network_;
  std::map<GraphValue, ActivationOrigin> origins_;
  std::map<GraphValue, std::string> weight_names_;
  std::vector<Product> products_;
  std::vector<Skip> skips_;
  GraphValues probes_;
};

}  // namespace millrace::internal
