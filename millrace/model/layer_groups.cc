#include "millrace/model/layer_groups.h"

#include <c10/util/accumulate.h>

namespace millrace {

int64_t weight_bytes(const Layer& layer, at::ScalarType dtype) {
  int64_t elements = 0;
  for (const ParameterSpec& parameter : layer.parameters()) {
    elements += parameter.elements();
  }
  for (const BorrowedParameter& borrowed : layer.borrowed()) {
    elements += c10::multiply_integers(borrowed.shape);
  }
  return elements * static_cast<int64_t>(c10::elementSize(dtype));
}

std::vector<std::vector<int>> group_layers(const std::vector<int64_t>& bytes, int64_t budget) {
  std::vector<std::vector<int>> groups;
  int64_t held = 0;
  for (std::size_t l = 0; l < bytes.size(); ++l) {
    if (groups.empty() || (bytes[l] > budget - held && held >= budget / 4)) {
      groups.emplace_back();
      held = 0;
    }
    groups.back().push_back(static_cast<int>(l));
    held += bytes[l];
  }
  return groups;
}

Tensors Activations::inputs_of(const Stage& stage) const {
  Tensors inputs;
  stage.set_data(batch_, inputs);
  for (std::size_t k = 0; k < inputs.size(); ++k) {
    if (const Border& border = stage.inputs()[k]; border.producer != kModelInput) {
      inputs[k] = made_.at({border.producer, border.output});
    }
  }
  return inputs;
}

void Activations::add(const Stage& stage, const Tensors& outputs) {
  for (std::size_t k = 0; k < stage.outputs().size(); ++k) {
    made_[{stage.outputs()[k].producer, stage.outputs()[k].output}] = outputs.at(k);
  }
}

void Activations::repeat(int from, int to) {
  for (const auto& [place, tensor] : std::map(made_)) {
    if (place.first == from) {
      made_[{to, place.second}] = tensor;
    }
  }
}

void Activations::drop_used(int layer, const std::vector<int>& last_users) {
  std::erase_if(made_, [&](const auto& each) {
    return last_users[static_cast<std::size_t>(each.first.first)] <= layer;
  });
}

Tensors Activations::tensors() const {
  Tensors all = batch_.inputs();
  for (const auto& each : made_) {
    all.push_back(each.second);
  }
  return all;
}

std::vector<int> find_last_users(const Model& model) {
  std::vector<int> last_users;
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    last_users.push_back(l);
    for (const int from : model.inputs_of(l)) {
      if (from != kModelInput) {
        last_users[static_cast<std::size_t>(from)] = l;
      }
    }
  }
  return last_users;
}

}  // namespace millrace
