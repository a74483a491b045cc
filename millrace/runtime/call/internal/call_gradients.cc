#include "millrace/runtime/call/internal/call_gradients.h"

#include <ATen/ops/_foreach_zero.h>

#include <utility>

#include "millrace/model/device.h"

namespace millrace::internal {
namespace {

void append_terms(std::map<int, StateDict> terms, std::vector<CallResult>& results) {
  for (auto& [replica, sums] : terms) {
    results.push_back({.outputs = {}, .weight_gradients = std::move(sums), .input_gradients = {}});
  }
}

}  // namespace

void ReplicaGradients::add(int replica, int layer, StateDict sums) {
  std::unique_lock lock(mutex_);
  Terms& terms = waiting_[layer];
  terms[replica] = std::move(sums);
  if (std::ssize(terms) == replicas_) {
    complete_.push_back(std::move(waiting_.extract(layer).mapped()));
    return;
  }
  for (Terms& complete : std::exchange(complete_, {})) {
    lock.unlock();
    std::vector<CallResult> parts;
    append_terms(std::move(complete), parts);
    CallResult joined = join_results(std::move(parts));
    lock.lock();
    added_.merge(joined.weight_gradients);
  }
}

void ReplicaGradients::take_results(std::vector<CallResult>& results) {
  const std::lock_guard lock(mutex_);
  MILLRACE_CHECK(waiting_.empty(), "a replica has not finished a layer's gradients");
  append_terms({{0, std::exchange(added_, {})}}, results);
  for (Terms& complete : std::exchange(complete_, {})) {
    append_terms(std::move(complete), results);
  }
}

CallParameters::CallParameters(const Stage& stage, const StateDict& tensors, bool widens,
                               UnwrittenSums& unwritten, Sharing sharing,
                               std::function<void(int)> before_layer)
    : weights_(stage.num_layers()),
      names_(stage.num_layers()),
      sums_(stage.num_layers()),
      widens_(widens),
      unwritten_(unwritten),
      sharing_(sharing),
      before_layer_(std::move(before_layer)) {
  int layer = 0;
  for (const ParameterSlot& slot : stage.slots()) {
    while (stage.layer(layer).name() != slot.layer) {
      ++layer;
    }
    weights_[layer].push_back(on_device(tensors.at(slot.name), stage.store().device()));
    names_[layer].push_back(slot.name);
  }
}

const Tensors& CallParameters::sums(int layer) {
  Tensors& own = sums_.at(layer);
  Tensors on_gpu;  // one kernel zeroes them all
  while (own.size() < names_[layer].size()) {
    const at::Tensor& weight = weights_[layer][own.size()];
    const at::ScalarType dtype =
        widens_ ? c10::promoteTypes(weight.scalar_type(), at::kFloat) : weight.scalar_type();
    if (weight.is_cuda()) {
      own.push_back(on_gpu.emplace_back(weight.new_empty(weight.sizes(), dtype)));
    } else {
      own.push_back(unwritten_.new_sum(weight, dtype));
    }
  }
  if (!on_gpu.empty()) {
    at::_foreach_zero_(on_gpu);
  }
  return own;
}

void CallParameters::leave(Pass pass, int layer) {
  const bool has_added = pass == Pass::kBackward || pass == Pass::kWeightGradient;
  if (has_added && is_last_pass_ && sharing_.gradients != nullptr && !names_[layer].empty()) {
    sharing_.gradients->add(sharing_.replica, layer, take_sums(layer));
  }
}

StateDict CallParameters::take_sums(int layer) {
  StateDict taken;
  const Tensors& own = sums(layer);
  for (std::size_t i = 0; i < own.size(); ++i) {
    UnwrittenSums::write_zeros(own[i]);
    taken[names_[layer][i]] = own[i].to(weights_[layer][i].scalar_type());
  }
  names_[layer].clear();
  sums_[layer].clear();
  return taken;
}

StateDict CallParameters::take_sums() {
  StateDict taken;
  is_last_pass_ = true;
  for (int layer = 0; layer < std::ssize(names_); ++layer) {
    leave(Pass::kBackward, layer);
    taken.merge(take_sums(layer));
  }
  return taken;
}

}  // namespace millrace::internal
