#include "millrace/runtime/stage/neighbours.h"

#include <ATen/ops/zeros.h>

#include <algorithm>
#include <array>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/error.h"
#include "millrace/model/device.h"
#include "millrace/runtime/stage/boundary_message.h"

namespace millrace {
namespace {

// An int16 tensor of this shape stands for a failure.
constexpr std::array<int64_t, 6> kFailureShape = {1, 1, 1, 1, 1, 13};

MessageTag first_tag_of(const Action& send) {
  return {.kind = static_cast<uint8_t>(send.kind),
          .stage = send.stage,
          .microbatch = send.first,
          .to_stage = send.peer_stage};
}

MessageTag received_tag_of(const Action& receive, int32_t index) {
  const ActionKind sent = receive.kind == ActionKind::kReceiveBackward ? ActionKind::kSendBackward
                                                                       : ActionKind::kSendForward;
  return {.kind = static_cast<uint8_t>(sent),
          .stage = receive.peer_stage,
          .microbatch = receive.first,
          .tensor = index,
          .to_stage = receive.stage};
}

Fingerprint border_fingerprint(const TensorSpec& spec, int64_t samples) {
  Fingerprint fingerprint;
  fingerprint.dtype = Fingerprint::kNoTensor;
  if (samples > 0) {
    fingerprint.dtype = static_cast<uint8_t>(spec.dtype);
    fingerprint.num_dimensions = static_cast<uint8_t>(spec.sample_shape.size() + 1);
    fingerprint.sizes[0] = samples;
    std::copy_n(spec.sample_shape.begin(),
                std::min(spec.sample_shape.size(), fingerprint.sizes.size() - 1),
                fingerprint.sizes.begin() + 1);
  }
  return fingerprint;
}

// Each receiver gets a tensor of its own, because it may write to it.
std::vector<PostedSend> routed_sends(const std::vector<PostedSend>& sends,
                                     const std::vector<int>& receivers) {
  std::vector<PostedSend> routed;
  for (const int receiver : receivers) {
    for (const PostedSend& each : sends) {
      const bool copies = receiver != receivers.front() && each.tensor.defined();
      routed.push_back({receiver, each.tag, copies ? each.tensor.clone() : each.tensor});
    }
  }
  return routed;
}

}  // namespace

StageBorders::StageBorders(const Model& model, const Stage& stage,
                           const std::vector<int>& stage_of_layer) {
  const int num_stages = 1 + *std::max_element(stage_of_layer.begin(), stage_of_layer.end());
  from_.resize(static_cast<std::size_t>(num_stages));
  to_.resize(static_cast<std::size_t>(num_stages));
  for (std::size_t i = 0; i < stage.inputs().size(); ++i) {
    const int producer = stage.inputs()[i].producer;
    if (producer != kModelInput) {
      const int source = stage_of_layer.at(static_cast<std::size_t>(producer));
      from_[static_cast<std::size_t>(source)].push_back(static_cast<int>(i));
    }
  }
  num_sources_ = static_cast<int>(std::count_if(
      from_.begin(), from_.end(), [](const std::vector<int>& inputs) { return !inputs.empty(); }));
  last_user_.assign(stage.outputs().size(), -1);
  for (std::size_t o = 0; o < stage.outputs().size(); ++o) {
    const int producer = stage.outputs()[o].producer;
    const int own = stage_of_layer.at(static_cast<std::size_t>(producer));
    for (std::size_t l = 0; l < model.layers.size(); ++l) {
      const std::vector<int> sources = model.inputs_of(static_cast<int>(l));
      const int user = stage_of_layer[l];
      if (user == own || std::find(sources.begin(), sources.end(), producer) == sources.end()) {
        continue;
      }
      std::vector<int>& outputs = to_[static_cast<std::size_t>(user)];
      if (outputs.empty() || outputs.back() != static_cast<int>(o)) {
        outputs.push_back(static_cast<int>(o));
      }
      last_user_[o] = std::max(last_user_[o], user);
    }
  }
}

void add_receives(const Action& action, const StageBorders& borders,
                  std::vector<PostedReceive>& group) {
  const std::vector<int>& tensors = action.kind == ActionKind::kReceiveForward
                                        ? borders.from(action.peer_stage)
                                        : borders.to(action.peer_stage);
  for (int32_t index = 0; index < std::ssize(tensors); ++index) {
    group.push_back({action.peer, received_tag_of(action, index)});
  }
}

Neighbours::Neighbours(const Stage& stage, const StageBorders& borders, Communicator& communicator,
                       Recorder* recorder, const LinkCodecs* codecs)
    : stage_(stage),
      borders_(borders),
      communicator_(communicator),
      recorder_(recorder),
      codecs_(codecs) {}

const Codec* Neighbours::codec_of(const Action& action, const Border& border) const {
  if (codecs_ == nullptr || !is_compressible(border.spec)) {
    return nullptr;
  }
  const auto found = codecs_->find(stage_link_of(action));
  return found == codecs_->end() ? nullptr : found->second.get();
}

at::Tensor Neighbours::take_sparse_input(const MessageTag& tag) {
  const auto found = sparse_inputs_.find({tag.microbatch, tag.to_stage, tag.tensor});
  if (found == sparse_inputs_.end()) {
    return {};
  }
  at::Tensor message = std::move(found->second);
  sparse_inputs_.erase(found);
  return message;
}

Transfer Neighbours::transmit(std::vector<PostedSend> sends,
                              const std::vector<PostedReceive>* group) {
  if (!sends.empty() && routes_.contains(sends.front().to)) {
    sends = routed_sends(sends, routes_.at(sends.front().to));
  }
  if (group != nullptr) {
    return communicator_.post(std::move(sends), *group);
  }
  Transfer total;
  for (PostedSend& each : sends) {
    total += communicator_.send(each.to, each.tag, std::move(each.tensor));
  }
  return total;
}

void Neighbours::send(const Action& action, Tensors& tensors,
                      const std::vector<PostedReceive>* group) {
  const double start_s = monotonic_s();
  const int other = action.peer_stage;
  const bool forward = action.kind == ActionKind::kSendForward;
  std::vector<PostedSend> sends;
  MessageTag tag = first_tag_of(action);
  for (const int index : forward ? borders_.to(other) : borders_.from(other)) {
    at::Tensor& tensor = tensors[static_cast<std::size_t>(index)];
    const bool kept = forward && borders_.last_user(index) != other;
    at::Tensor message = kept ? tensor : std::move(tensor);
    const auto i = static_cast<std::size_t>(index);
    const Border& border = forward ? stage_.outputs()[i] : stage_.inputs()[i];
    const at::Tensor sparse_input = take_sparse_input(tag);
    if (const Codec* codec = codec_of(action, border); codec != nullptr && message.defined()) {
      message = sparse_input.defined()
                    ? encode_sparse_gradient(dynamic_cast<const Sparsifier&>(*codec), sparse_input,
                                             message)
                    : encode_boundary(*codec, border.spec, message);
    } else if (sends_distinct_rows_ && message.defined() &&
               message.scalar_type() == border.spec.dtype) {
      message = encode_distinct_rows(message);
    }
    sends.push_back({action.peer, tag, std::move(message)});
    ++tag.tensor;
  }
  const Transfer total = transmit(std::move(sends), group);
  if (recorder_ != nullptr) {
    recorder_->add(action, start_s, monotonic_s(), total.wait_s, total.bytes);
  }
}

void Neighbours::send_failure(const Action& action, const std::vector<PostedReceive>* group) {
  std::vector<PostedSend> sends;
  const std::vector<int>& borders = action.kind == ActionKind::kSendForward
                                        ? borders_.to(action.peer_stage)
                                        : borders_.from(action.peer_stage);
  for (MessageTag tag = first_tag_of(action); tag.tensor < std::ssize(borders); ++tag.tensor) {
    take_sparse_input(tag);
    sends.push_back({action.peer, tag, at::zeros(kFailureShape, at::kShort)});
  }
  transmit(std::move(sends), group);
}

std::optional<at::Tensor> Neighbours::receive_one(const Action& action, const Border& border,
                                                  bool is_gradient, int64_t samples, int32_t index,
                                                  Transfer& total) {
  const bool comes = !is_gradient || border.needs_gradient;
  const Fingerprint expected = border_fingerprint(border.spec, comes ? samples : 0);
  const MessageTag tag = received_tag_of(action, index);
  Transfer transfer;
  const Codec* codec = codec_of(action, border);
  // Decoding and the stage check what a fingerprint cannot.
  const bool known = expected.dtype == Fingerprint::kNoTensor ||
                     (codec == nullptr && !border.spec.dynamic &&
                      expected.num_dimensions <= expected.sizes.size());
  at::Tensor tensor = communicator_.receive(action.peer, tag, nullptr, &transfer);
  total += transfer;
  if (tensor.defined() && tensor.scalar_type() == at::kShort &&
      tensor.sizes().equals(kFailureShape)) {
    return std::nullopt;
  }
  if (codec == nullptr && tensor.defined() && tensor.scalar_type() == at::kByte &&
      at::isFloatingType(border.spec.dtype)) {
    tensor = decode_distinct_rows(border.spec.dtype, tensor);
  }
  if (known && fingerprint_of(tensor) != expected) {
    internal::throw_unlike_message(communicator_.rank(), {action.peer, tag}, expected,
                                   fingerprint_of(tensor));
  }
  if (codec != nullptr && tensor.defined()) {
    if (!is_gradient && dynamic_cast<const Sparsifier*>(codec) != nullptr) {
      sparse_inputs_[{action.first, action.peer_stage, index}] = tensor;
    }
    tensor = decode_boundary(*codec, border.spec, samples, tensor);
  }
  move_to(tensor, stage_.store().device());
  return tensor;
}

bool Neighbours::receive_inputs(const Action& action, int64_t samples, Tensors& inputs) {
  const double start_s = monotonic_s();
  Transfer total;
  int32_t number = 0;
  bool succeeded = true;
  for (const int index : borders_.from(action.peer_stage)) {
    const auto i = static_cast<std::size_t>(index);
    const auto input = receive_one(action, stage_.inputs()[i], false, samples, number++, total);
    succeeded = input.has_value();
    inputs[i] = input.value_or(at::Tensor());
  }
  if (recorder_ != nullptr) {
    recorder_->add(action, start_s, monotonic_s(), total.wait_s, total.bytes);
  }
  return succeeded;
}

bool Neighbours::receive_gradients(const Action& action, int64_t samples,
                                   std::vector<BorderGradient>& gradients) {
  const double start_s = monotonic_s();
  Transfer total;
  int32_t number = 0;
  bool succeeded = true;
  for (const int index : borders_.to(action.peer_stage)) {
    const Border& border = stage_.outputs()[static_cast<std::size_t>(index)];
    auto gradient = receive_one(action, border, true, samples, number++, total);
    succeeded = gradient.has_value();
    if (gradient && gradient->defined()) {
      gradients.push_back({index, action.peer_stage, *std::move(gradient)});
    }
  }
  if (recorder_ != nullptr) {
    recorder_->add(action, start_s, monotonic_s(), total.wait_s, total.bytes);
  }
  return succeeded;
}

}  // namespace millrace
