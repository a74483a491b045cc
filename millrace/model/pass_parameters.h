// PassParameters: where a stage's passes get each layer's weights and gradient sums.
//
// One thread at a time, the rank's.
#pragma once

#include <vector>

#include "millrace/model/layer.h"

namespace millrace {

// Views of one flat buffer, per layer in stage order, per parameter of its own.
using WeightViews = std::vector<Tensors>;

// A forward visits a stage's layers from the first to the last, the others from the last.
enum class Pass { kForward, kBackward, kInputGradient, kWeightGradient };

// A pass calls enter() and leave() around every layer, by its place in the stage. In between it may
// ask for the views of that layer and of those whose parameters the layer borrows.
class PassParameters {
 public:
  virtual ~PassParameters() = default;

  virtual void enter(Pass /*pass*/, int /*layer*/) {}
  virtual const Tensors& weights(int layer) = 0;  // not in a weight-gradient pass
  virtual const Tensors& sums(int layer) = 0;     // in a backward or weight-gradient pass
  virtual void leave(Pass /*pass*/, int /*layer*/) {}
};

// The parameters of a stage whose buffers are whole. Views that no pass asks for may be null.
class WholeParameters final : public PassParameters {
 public:
  WholeParameters(const WeightViews* weights, const WeightViews* sums)
      : weights_(weights), sums_(sums) {}

  const Tensors& weights(int layer) override { return weights_->at(layer); }
  const Tensors& sums(int layer) override { return sums_->at(layer); }

 private:
  const WeightViews* weights_;
  const WeightViews* sums_;
};

}  // namespace millrace
