// How `verify` uses the GraphOracle.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "millrace/methods/gnn/sampling/order.h"
#include "millrace/methods/gnn/torch/verify/graph_oracle.h"
#include "millrace/verify/internal/verified_run.h"
#include "millrace/verify/oracle.h"

namespace millrace::internal {

// Throws Error(kUnsupported) for a graph run that has no reference.
void check_graph_supported(const VerifiedRun& run);

// The oracle's gradients, and the updates that an optimizer of its own makes of them.
class GraphReference {
 public:
  explicit GraphReference(const VerifiedRun& run);

  std::string text() const;
  // Called for every step in order, with all weights in model order. The facts have one stage.
  StepFacts step(int64_t step, const Tensors& weights);

 private:
  GraphGradients sampled_step(int64_t step, const Tensors& weights);

  const VerifiedRun& run_;
  std::optional<GraphOracle> oracle_;        // of a full-graph method
  std::optional<gnn::TrainingOrder> order_;  // under sampling
  Stage whole_;
  std::unique_ptr<Optimizer> optimizer_;
};

// A graph whose nodes are joined in a row, for finite differences.
std::shared_ptr<const gnn::Block> path_block(int64_t nodes);

}  // namespace millrace::internal
