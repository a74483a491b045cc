#include "millrace/model/stage.h"

#include <ATen/ops/add.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>
#include <unordered_set>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/random.h"
#include "millrace/model/device.h"
#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/exec/shared_graph.h"
#include "millrace/model/internal/device_loss.h"
#include "millrace/model/internal/native.h"
#include "millrace/model/kernel_settings.h"
#include "millrace/model/layer_splits.h"
#include "millrace/model/loss_kernels.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/model/ops/cpu/images.h"
#include "millrace/model/whole_parameter.h"

namespace millrace {
namespace {

using internal::NativeGuard;

// Draws the initial values of the elements `range` of the whole parameter.
void initialize_range(const at::Tensor& out, const ParameterSpec& parameter, ShardRange range,
                      const RandomKey& key) {
  if (!out.is_cpu()) {
    for (int64_t first = 0; first < range.size(); first += kDeviceWindowElements) {
      const int64_t count = std::min(kDeviceWindowElements, range.size() - first);
      const at::Tensor drawn = at::empty({count}, out.scalar_type());
      initialize_range(drawn, parameter, {range.begin + first, range.begin + first + count}, key);
      out.narrow(0, first, count).copy_(drawn);
    }
    return;
  }
  internal::with_float_type(out.scalar_type(), [&](auto zero) {
    using T = decltype(zero);
    T* next = out.data_ptr<T>();
    for (int64_t i = range.begin; i < range.end; ++i) {
      const double draw = 2.0 * key.uniform(static_cast<uint64_t>(i)) - 1.0;
      *next++ = static_cast<T>(parameter.constant + parameter.bound * draw);
    }
  });
}

// Writes the initial values of the elements `ranges` of the whole parameter.
void initialize_ranges(const at::Tensor& out, const ParameterSpec& parameter,
                       const std::vector<StridedRange>& ranges, const RandomKey& key) {
  if (parameter.initial.defined()) {
    const at::Tensor whole = ranges_in_whole(parameter).empty()
                                 ? parameter.initial.expand(parameter.shape)
                                 : parameter.initial;
    copy_from_whole(out, ranges, whole.contiguous());
    return;
  }
  int64_t next = 0;
  for (const StridedRange& range : ranges) {
    for (int64_t run = 0; run < range.count; ++run, next += range.size) {
      const int64_t begin = range.begin + run * range.stride;
      initialize_range(out.narrow(0, next, range.size), parameter, {begin, begin + range.size},
                       key);
    }
  }
}

// A tensor at a border of the stage must be [B, sample shape...] of the contract's dtype.
void check_border(const at::Tensor& tensor, const TensorSpec& expected, const char* what,
                  const Layer& layer) {
  MILLRACE_CHECK(tensor.defined(), fmt::format("no {} of layer {}", what, layer.name()));
  const bool has_dtype =
      tensor.scalar_type() == expected.dtype || expected.dtype == at::ScalarType::Undefined;
  if (has_dtype &&
      (expected.dynamic ||
       (tensor.dim() >= 1 && tensor.sizes().slice(1) == at::IntArrayRef(expected.sample_shape)))) {
    return;
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("{} of layer \"{}\": expected a batch of {}, found a tensor {} {} (batch "
                          "first); the neighbouring stage or the dataset does not meet the model's "
                          "contract",
                          what, layer.name(), to_string(expected), dtype_name(tensor.scalar_type()),
                          internal::shape_text(tensor.sizes())));
}

// Adds `part` to a sum that nobody else holds, once there are two parts; before that the sum is the
// first part itself, which belongs to whoever made it.
void accumulate(at::Tensor& sum, bool& owned, at::Tensor part) {
  if (!part.defined()) {
    return;
  }
  if (!sum.defined()) {
    sum = std::move(part);
    return;
  }
  move_to(part, sum.device());
  if (owned) {
    sum.add_(part);
  } else {
    sum = at::add(sum, part);
    owned = true;
  }
}

// Images are channels-last only inside a stage. Messages and DLPack have no flags for conjugate and
// negative views.
at::Tensor at_border(const at::Tensor& tensor) {
  if (tensor.defined() && (tensor.is_conj() || tensor.is_neg())) {
    return tensor.resolve_conj().resolve_neg();
  }
  return internal::is_channels_last(tensor) || internal::is_device_image(tensor)
             ? internal::to_channels_first(tensor)
             : tensor;
}

// Whether layer `index` of a stage runs again in the backward pass.
bool recomputes(const Stash& stash, std::size_t index) {
  const bool is_last = index + 1 == stash.saved.size();
  return stash.keeps_inputs_only && !(stash.keeps_last_layer && is_last) && !stash.grants[index];
}

// Returns the bytes that `saved` holds, beyond those of the layer's inputs.
int64_t activation_bytes(const Tensors& saved, at::TensorList inputs) {
  std::unordered_set<const c10::StorageImpl*> seen;
  const auto is_new = [&seen](const at::Tensor& tensor) {
    return tensor.defined() && tensor.has_storage() &&
           seen.insert(tensor.storage().unsafeGetStorageImpl()).second;
  };
  std::ranges::for_each(inputs, is_new);
  int64_t bytes = 0;
  for (const at::Tensor& tensor : saved) {
    bytes += is_new(tensor) ? static_cast<int64_t>(tensor.storage().nbytes()) : 0;
  }
  return bytes;
}

}  // namespace

Tensors Stage::given(std::size_t step, PassParameters& parameters, ViewsOf views_of) const {
  Tensors views = (parameters.*views_of)(static_cast<int>(step));
  views.resize(steps_[step].num_own);
  for (const auto& [owner, parameter] : steps_[step].borrowed) {
    views.push_back((parameters.*views_of)(static_cast<int>(owner))[parameter]);
  }
  return views;
}

bool Stage::takes_data() const {
  return !inputs_.empty() && inputs_.front().producer == kModelInput;
}
bool Stage::has_backward() const { return std::ranges::any_of(steps_, &Step::has_backward); }
void Stage::set_data(const Batch& batch, Tensors& inputs) const {
  inputs.resize(inputs_.size());
  if (!takes_data()) {
    return;
  }
  if (batch.extra.size() != model_->extra_inputs.size()) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("the model takes {}, but the batch has {}",
                    counted(1 + model_->extra_inputs.size(), "input"), 1 + batch.extra.size()));
  }
  std::ranges::copy(batch.inputs(), inputs.begin());
}
const Layer& Stage::layer(int index) const {
  return *steps_.at(static_cast<std::size_t>(index)).layer;
}
std::pair<int64_t, int64_t> Stage::flat_range(int index) const {
  const Step& step = steps_.at(static_cast<std::size_t>(index));
  return {step.flat_begin, step.flat_end};
}

int Stage::last_user(int first, int end) const {
  const auto is_among = [&](const auto& borrowed) {
    return std::cmp_greater_equal(borrowed.first, first) && std::cmp_less(borrowed.first, end);
  };
  int last = num_layers() - 1;
  while (last >= end &&
         std::ranges::none_of(steps_[static_cast<std::size_t>(last)].borrowed, is_among)) {
    --last;
  }
  return last;
}

Tensors Stage::new_buffers() const {
  Tensors buffers;
  for (const Step& step : steps_) {
    for (const BufferSpec& buffer : step.layer->buffers()) {
      const at::Tensor& initial = buffer.initial;
      buffers.push_back(initial.defined()
                            ? store_.empty(initial.sizes(), initial.scalar_type()).copy_(initial)
                            : store_.empty(buffer.shape, store_.dtype()).fill_(buffer.constant));
    }
  }
  return buffers;
}

Tensors Stage::new_accumulators() const {
  Tensors accumulators;
  for (const Step& step : steps_) {
    for (const BufferSpec& each : step.layer->accumulators()) {
      accumulators.push_back(store_.empty(each.shape, at::kDouble).zero_());
    }
  }
  return accumulators;
}

void Stage::commit(const Tensors& accumulators, const Tensors& buffers) const {
  for (const Step& step : steps_) {
    step.runner->commit(
        at::TensorList(accumulators).slice(step.first_accumulator, step.num_accumulators),
        at::TensorList(buffers).slice(step.first_buffer, step.num_buffers));
  }
}

void Stage::initialize(at::Tensor& flat, uint64_t seed) const { initialize(flat, 0, seed); }

void Stage::initialize(const at::Tensor& piece, int64_t first, uint64_t seed) const {
  const NativeGuard guard;
  const RandomKey key = RandomKey(seed).with("init");
  for (std::size_t s = 0; s < slots_.size(); ++s) {
    const auto& [owner, parameter] = initial_[s];
    const ParameterSlot& slot = slots_[s];
    const ShardRange wanted = intersection(
        {first - slot.offset, first + piece.numel() - slot.offset}, {0, slot.elements});
    if (wanted.size() > 0) {
      initialize_ranges(piece.narrow(0, slot.offset + wanted.begin - first, wanted.size()),
                        parameter, ranges_in_whole(slot, wanted),
                        key.with(owner).with(parameter.name));
    }
  }
}

WeightViews Stage::views(const at::Tensor& flat) const { return views(flat, 0, num_layers()); }

WeightViews Stage::views(const at::Tensor& flat, int first, int end) const {
  const int64_t begin = flat_range(first).first;
  MILLRACE_CHECK(
      flat.dim() == 1 && flat.numel() == flat_range(end - 1).second - begin && flat.is_contiguous(),
      "not a flat buffer of this stage");
  const NativeGuard guard;
  WeightViews result(static_cast<std::size_t>(end - first));
  auto slot = slots_.begin();
  for (int i = 0; i < end; ++i) {
    for (; slot != slots_.end() && slot->layer == layer(i).name(); ++slot) {
      if (i >= first) {
        result[static_cast<std::size_t>(i - first)].push_back(
            flat.narrow(0, slot->offset - begin, slot->elements).view(slot->shape));
      }
    }
  }
  return result;
}

Tensors Stage::forward(const LayerContext& context, at::TensorList inputs,
                       PassParameters& parameters, const at::Tensor& target, Stash& stash,
                       LossSums& sums) const {
  const NativeGuard guard;
  const internal::SharedResults shared;
  MILLRACE_CHECK(inputs.size() == inputs_.size() && context.buffers.size() == buffer_slots_.size());
  stash.saved.assign(steps_.size(), {});
  stash.kept.assign(steps_.size(), {});
  stash.grants.assign(steps_.size(), nullptr);
  stash.loss_gradients.clear();
  stash.loss.reset();
  stash.context = context;
  stash.context.buffers = {};
  stash.context.accumulators = {};
  set_kernel_settings(stash.context, *model_);
  stash.context.kernels = kernels_;  // with_model() keeps the original's
  if (has_local_loss_ || (is_last_ && model_->converted == nullptr)) {
    stash.context.target = target;
  }
  stash.context.store = store_.device().is_cpu() ? nullptr : &store_;
  if (!store_.device().is_cpu() && model_->converted != nullptr && takes_data()) {
    stash.context.host_batch = inputs.slice(0, 1 + model_->extra_inputs.size()).vec();
  }

  Tensors values(border_of_.size());
  for (std::size_t v = 0; v < inputs_.size(); ++v) {
    check_border(inputs[v], inputs_[v].spec, "input", *first_user_[v]);
    values[v] = inputs[v].contiguous();
  }
  if (!part_.splits.empty() && inputs.front().dim() > 0) {
    stash.context.samples = inputs.front().size(0);
    stash.context.tokens = sequence_length(*model_, inputs);
  }
  LayerContext own = stash.context;
  Tensors gathered;
  for (std::size_t i = 0; i < steps_.size(); ++i) {
    const Step& step = steps_[i];
    const bool keeps_inputs_only = recomputes(stash, i);
    own.backward_follows = context.backward_follows && !keeps_inputs_only;
    own.buffers = context.buffers.slice(step.first_buffer, step.num_buffers);
    if (!context.accumulators.empty()) {
      own.accumulators = context.accumulators.slice(step.first_accumulator, step.num_accumulators);
    }
    for (std::size_t k = 0; k < step.sources.size(); ++k) {
      if (!step.runner->reads_on_host(k)) {
        move_to(values[static_cast<std::size_t>(step.sources[k])], store_.device());
      }
    }
    at::TensorList taken = values[static_cast<std::size_t>(step.sources.front())];
    if (step.sources.size() > 1) {
      for (const int value : step.sources) {
        gathered.push_back(values[static_cast<std::size_t>(value)]);
      }
      taken = gathered;
    }
    parameters.enter(Pass::kForward, static_cast<int>(i));
    Tensors made = step.runner->forward_all(
        own, taken, given(i, parameters, &PassParameters::weights), stash.saved[i]);
    parameters.leave(Pass::kForward, static_cast<int>(i));
    MILLRACE_CHECK(made.size() == step.num_outputs,
                   "layer " + step.layer->name() + " must return one tensor per output");
    std::ranges::move(made, values.begin() + static_cast<std::ptrdiff_t>(step.first_output));
    if (keeps_inputs_only && stash.reserve && step.has_backward) {
      stash.grants[i] = stash.reserve(activation_bytes(stash.saved[i], taken));
    }
    if (recomputes(stash, i)) {
      stash.saved[i] = context.training ? taken.vec() : Tensors();
    }
    if (!step.has_backward) {
      stash.saved[i].clear();
    }
    gathered.clear();
    // Drops what nobody saved and nobody is still to take: a ReLU's input dies here.
    for (const int value : step.last_uses) {
      values[static_cast<std::size_t>(value)].reset();
    }
  }
  if (is_last_) {
    Tensors last(values.begin() + static_cast<std::ptrdiff_t>(steps_.back().first_output),
                 values.end());
    if (!context.training && !target.defined()) {
      std::ranges::transform(last, last.begin(), on_host);
      std::ranges::transform(last, last.begin(), at_border);
      return last;
    }
    MILLRACE_CHECK(target.defined(), "the last stage needs the target");
    sums += evaluate_loss(std::move(last), target, stash);
  }
  Tensors result(outputs_.size());
  for (std::size_t v = 0; v < values.size(); ++v) {
    if (border_of_[v] >= 0) {
      result[static_cast<std::size_t>(border_of_[v])] = at_border(values[v]);
    }
  }
  return result;
}

LossSums Stage::evaluate_loss(Tensors outputs, const at::Tensor& target, Stash& stash) const {
  Tensors* gradients = stash.context.training ? &stash.loss_gradients : nullptr;
  if (stash.defers_loss && gradients != nullptr && !outputs.front().is_cpu()) {
    if (const auto* loss = dynamic_cast<const internal::DeviceLoss*>(&*model_->loss)) {
      gradients->assign(outputs.size(), {});
      const auto [sum, samples] =
          loss->enqueue(outputs.front(), on_host(target), gradients->front());
      stash.loss = sum;
      return {.samples = samples, .weight = static_cast<double>(samples)};
    }
  }
  if (!model_->loss->runs_on_devices()) {
    std::ranges::transform(outputs, outputs.begin(), on_host);
  }
  return loss_for(*model_->loss, kernels_).evaluate_all(outputs, on_host(target), gradients);
}

// The gradient of a value: what its consumers in this stage left in `pending`, then what came from
// outside, added in this order.
at::Tensor Stage::take_gradient(std::size_t value, Tensors& pending,
                                c10::ArrayRef<BorderGradient> gradients) const {
  at::Tensor sum;
  bool owned = false;
  for (std::size_t use = first_use_[value]; use < first_use_[value + 1]; ++use) {
    accumulate(sum, owned, std::move(pending[use]));
  }
  if (border_of_[value] >= 0) {
    for (const BorderGradient& gradient : gradients) {
      if (gradient.border == border_of_[value] && gradient.tensor.defined()) {
        accumulate(sum, owned, gradient.tensor.contiguous());
      }
    }
  }
  return sum;
}

// The input-gradient half of one layer.
Tensors Stage::step_back(std::size_t index, Stash& stash, const Tensors& weights,
                         const Tensors& grads) const {
  const Step& step = steps_[index];
  MILLRACE_CHECK(grads.size() > 1 || grads.front().defined() || model_->converted != nullptr ||
                     step.layer->has_local_loss(),
                 "no gradient for layer " + step.layer->name());
  if (recomputes(stash, index)) {
    recompute(index, stash, weights);
  }
  Tensors back = step.runner->backward_input_all(stash.context, stash.saved[index], weights, grads,
                                                 step.need_input_gradient, stash.kept[index]);
  MILLRACE_CHECK(back.size() == (step.need_input_gradient ? step.sources.size() : 0),
                 "layer " + step.layer->name() + " must return one gradient per input");
  return back;
}

// A block's first all-reduce thus need not wait for the whole block's gradients.
Tensors Stage::step_back_interleaved(std::size_t index, Stash& stash, PassParameters& parameters,
                                     const Tensors& grads, const LayerDone& done) const {
  const Step& step = steps_[index];
  const Tensors weights = given(index, parameters, &PassParameters::weights);
  if (recomputes(stash, index)) {
    recompute(index, stash, weights);
  }
  std::function<void(std::size_t)> added;
  if (done) {
    added = [&](std::size_t parameter) { tell_parameter(step, parameter, done); };
  }
  Tensors back = dynamic_cast<const GraphLayer&>(*step.runner)
                     .backward_interleaved(stash.context, stash.saved[index], weights, grads,
                                           given(index, parameters, &PassParameters::sums), added);
  tell_parameter(step, step.num_own, done);
  return back;
}

Tensors Stage::walk_back(Pass pass, Stash& stash, PassParameters& parameters,
                         c10::ArrayRef<BorderGradient> gradients, const LayerDone& done) const {
  const NativeGuard guard;
  const internal::SharedResults shared;
  MILLRACE_CHECK(stash.saved.size() == steps_.size() && stash.kept.size() == steps_.size() &&
                     (!is_last_ || !stash.loss_gradients.empty()),
                 "backward without its training forward");
  for (const BorderGradient& gradient : gradients) {
    const Border& border = outputs_.at(static_cast<std::size_t>(gradient.border));
    if (border.needs_gradient) {
      check_border(gradient.tensor, border.spec, "gradient of the output",
                   *model_->layers[static_cast<std::size_t>(border.producer)]);
    }
  }
  Tensors pending(first_use_.back());
  for (std::size_t i = steps_.size(); i-- > 0;) {
    const Step& step = steps_[i];
    const bool makes_loss = is_last_ && i + 1 == steps_.size();
    Tensors grads = makes_loss ? std::move(stash.loss_gradients) : Tensors();
    for (std::size_t k = grads.size(); k < step.num_outputs; ++k) {
      grads.push_back(take_gradient(step.first_output + k, pending, gradients));
    }
    for (at::Tensor& grad : grads) {
      move_to(grad, store_.device());
    }
    parameters.enter(pass, static_cast<int>(i));
    Tensors back;
    // A block with batch norm has large gradients, which interleaving uses while they are cached.
    // On a device, both halves at once take fewer operator calls.
    const bool gains = step.layer->mixes_samples() || !store_.device().is_cpu();
    const bool interleaves = (done || (pass == Pass::kBackward && gains)) &&
                             dynamic_cast<const GraphLayer*>(&*step.runner) != nullptr;
    if (interleaves && model_->converted != nullptr && step.need_input_gradient &&
        !step.layer->has_local_loss()) {
      back = step_back_interleaved(i, stash, parameters, grads, done);
    } else if (step.has_backward) {
      back = step_back(i, stash, given(i, parameters, &PassParameters::weights), grads);
      grads.clear();
      if (pass == Pass::kBackward) {
        step.runner->backward_weight(stash.context, stash.kept[i],
                                     given(i, parameters, &PassParameters::sums));
        stash.kept[i].clear();
        tell(step, done);
      }
    }
    parameters.leave(pass, static_cast<int>(i));
    for (std::size_t k = 0; k < back.size(); ++k) {
      pending[static_cast<std::size_t>(step.uses[k])] = std::move(back[k]);
    }
  }
  stash.loss_gradients.clear();
  stash.saved.clear();
  stash.grants.clear();
  Tensors result(inputs_.size());
  for (std::size_t v = 0; v < inputs_.size(); ++v) {
    if (inputs_[v].needs_gradient) {
      result[v] = at_border(take_gradient(v, pending, {}));
    }
  }
  return result;
}

Tensors Stage::backward(Stash& stash, PassParameters& parameters,
                        c10::ArrayRef<BorderGradient> gradients, const LayerDone& done) const {
  Tensors result = walk_back(Pass::kBackward, stash, parameters, gradients, done);
  stash.kept.clear();
  return result;
}

Tensors Stage::backward_input(Stash& stash, PassParameters& parameters,
                              c10::ArrayRef<BorderGradient> gradients) const {
  return walk_back(Pass::kInputGradient, stash, parameters, gradients, {});
}

void Stage::skip(Pass pass, PassParameters& parameters) const {
  const NativeGuard guard;
  for (int i = 0; i < num_layers(); ++i) {
    const int layer = pass == Pass::kForward ? i : num_layers() - 1 - i;
    parameters.enter(pass, layer);
    parameters.leave(pass, layer);
  }
}

void Stage::tell_all(const LayerDone& done) const {
  for (std::size_t i = steps_.size(); i-- > 0;) {
    tell(steps_[i], done);
  }
}

void Stage::tell(const Step& step, const LayerDone& done) const {
  if (done && model_->converted != nullptr) {
    for (std::size_t parameter = step.num_own; parameter-- > 0;) {
      tell_parameter(step, parameter, done);
    }
    tell_parameter(step, step.num_own, done);
  } else if (done && step.flat_begin < step.flat_end) {
    done(step.flat_begin, step.flat_end);
  }
}

void Stage::tell_parameter(const Step& step, std::size_t parameter, const LayerDone& done) const {
  const auto offset_of = [&](std::size_t own) {
    const std::size_t slot = step.first_slot + own;
    return slot < slots_.size() ? slots_[slot].offset : step.flat_end;
  };
  const int64_t end = parameter < step.num_own ? offset_of(parameter + 1) : step.flat_end;
  if (done && offset_of(parameter) < end) {
    done(offset_of(parameter), end);
  }
}

// The layer's forward once more, for what its backward needs.
void Stage::recompute(std::size_t index, Stash& stash, const Tensors& weights) const {
  const Step& step = steps_[index];
  LayerContext own = stash.context;
  own.buffers = stash.context.buffers.slice(step.first_buffer, step.num_buffers);
  const Tensors inputs = std::move(stash.saved[index]);
  stash.saved[index] = {};
  step.runner->forward_all(own, inputs, weights, stash.saved[index]);
}

void Stage::add_weight_gradients(std::size_t index, c10::ArrayRef<Stash*> stashes,
                                 const Tensors& sums) const {
  const Layer& layer = *steps_[index].runner;
  if (stashes.size() < 2 || !layer.joins_kept()) {
    for (const Stash* stash : stashes) {
      layer.backward_weight(stash->context, stash->kept[index], sums);
    }
    return;
  }
  Tensors joined;
  for (std::size_t k = 0; k < stashes.front()->kept[index].size(); ++k) {
    Tensors parts;
    for (const Stash* stash : stashes) {
      parts.push_back(stash->kept[index][k]);
    }
    joined.push_back(at::cat(parts));
  }
  layer.backward_weight(stashes.front()->context, joined, sums);
}

void Stage::backward_weight(c10::ArrayRef<Stash*> stashes, PassParameters& parameters,
                            const LayerDone& done) const {
  const NativeGuard guard;
  for (const Stash* stash : stashes) {
    MILLRACE_CHECK(stash->kept.size() == steps_.size(),
                   "the weight-gradient pass ran before its input-gradient pass");
  }
  // The same order as in backward, so that both sum alike to the last bit.
  for (std::size_t i = steps_.size(); i-- > 0;) {
    parameters.enter(Pass::kWeightGradient, static_cast<int>(i));
    if (steps_[i].has_backward) {
      add_weight_gradients(i, stashes, given(i, parameters, &PassParameters::sums));
    }
    for (Stash* stash : stashes) {
      stash->kept[i].clear();
    }
    tell(steps_[i], done);
    parameters.leave(Pass::kWeightGradient, static_cast<int>(i));
  }
  for (Stash* stash : stashes) {
    stash->kept.clear();
  }
}

Tensors Stage::forward(const LayerContext& context, at::TensorList inputs,
                       const WeightViews& weights, const at::Tensor& target, Stash& stash,
                       LossSums& sums) const {
  MILLRACE_CHECK(weights.size() == steps_.size());
  WholeParameters parameters(&weights, nullptr);
  return forward(context, inputs, parameters, target, stash, sums);
}

Tensors Stage::backward(Stash& stash, const WeightViews& weights,
                        c10::ArrayRef<BorderGradient> gradients, const WeightViews& sums,
                        const LayerDone& done) const {
  WholeParameters parameters(&weights, &sums);
  return backward(stash, parameters, gradients, done);
}

Tensors Stage::backward_input(Stash& stash, const WeightViews& weights,
                              c10::ArrayRef<BorderGradient> gradients) const {
  WholeParameters parameters(&weights, nullptr);
  return backward_input(stash, parameters, gradients);
}

void Stage::backward_weight(c10::ArrayRef<Stash*> stashes, const WeightViews& sums,
                            const LayerDone& done) const {
  WholeParameters parameters(nullptr, &sums);
  backward_weight(stashes, parameters, done);
}

}  // namespace millrace
