// For work that goes through a model a few layers at a time: the groups, and the tensors that pass
// from one to the next.
#pragma once

#include <cstdint>
#include <map>
#include <utility>
#include <vector>

#include "millrace/model/stage.h"

namespace millrace {

// Bytes of a layer's own and borrowed parameters.
int64_t weight_bytes(const Layer& layer, at::ScalarType dtype);

// Indices of consecutive layers whose `bytes` add up to at most `budget`. A group that has less
// than a quarter of that takes the next layer whatever its size.
std::vector<std::vector<int>> group_layers(const std::vector<int64_t>& bytes, int64_t budget);

// One microbatch on its way through stages that run in the model's order. Copies share tensors.
class Activations {
 public:
  // `batch` is from microbatch_of().
  explicit Activations(Batch batch) : batch_(std::move(batch)) {}

  const Batch& batch() const { return batch_; }
  Tensors inputs_of(const Stage& stage) const;
  // Keeps what the stage's forward returned.
  void add(const Stage& stage, const Tensors& outputs);
  // Lets the outputs of layer `from` stand for those of layer `to`, which does not run.
  void repeat(int from, int to);
  // Drops what no layer after `layer` takes. `last_users` is from find_last_users().
  void drop_used(int layer, const std::vector<int>& last_users);
  // The batch's inputs and all outputs that are kept.
  Tensors tensors() const;

 private:
  Batch batch_;
  std::map<std::pair<int, int>, at::Tensor> made_;  // by producer and output
};

// Per layer: the last one that takes its outputs, or itself if none does.
std::vector<int> find_last_users(const Model& model);

}  // namespace millrace
