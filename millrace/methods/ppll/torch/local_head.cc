#include "millrace/methods/ppll/torch/local_head.h"

#include <ATen/ops/_adaptive_avg_pool2d.h>
#include <ATen/ops/_adaptive_avg_pool2d_backward.h>
#include <fmt/format.h>

#include <algorithm>
#include <memory>
#include <utility>

#include "millrace/model/internal/native.h"
#include "millrace/model/layers.h"
#include "millrace/model/loss_kernels.h"

namespace millrace {
namespace {

// Vectors and sequences become images of one channel.
at::Tensor features_as_images(const at::Tensor& features) {
  return features.dim() == 4 ? features
                             : features.reshape({features.size(0), 1, -1, features.size(-1)});
}

class LocalHead final : public MultiOutputLayer {
 public:
  LocalHead(LocalHeadSpec spec, std::size_t num_passed, std::size_t num_batch_inputs)
      : MultiOutputLayer(spec.name),
        spec_(std::move(spec)),
        num_passed_(num_passed),
        num_inputs_(num_passed + num_batch_inputs),
        width_(spec_.pooled.at(0) * spec_.pooled.at(1) * spec_.pooled.at(2)),
        classifier_(linear(spec_.name, width_, spec_.classes)) {}

  const char* kind() const override { return "local_head"; }
  bool has_local_loss() const override { return true; }
  std::vector<ParameterSpec> parameters() const override { return classifier_->parameters(); }
  double forward_flops(const TensorSpecs& /*inputs*/) const override {
    return 2 * static_cast<double>(width_ * spec_.classes);
  }

  TensorSpecs outputs(const TensorSpecs& inputs) const override {
    MILLRACE_CHECK(inputs.size() == num_inputs_, "layer " + name() + " has other inputs");
    return {inputs.begin(), inputs.begin() + static_cast<std::ptrdiff_t>(num_passed_)};
  }

  Tensors forward_all(const LayerContext& context, at::TensorList inputs,
                      const Tensors& /*weights*/, Tensors& saved) const override {
    if (context.training) {
      saved = {inputs[spec_.features], labels_of(context, inputs)};
    }
    return inputs.slice(0, num_passed_).vec();
  }

  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList /*grads*/, bool need_input_gradient,
                             Tensors& kept) const override {
    const Tensors own = std::exchange(saved, {});
    const at::Tensor& features = own.at(0);
    Tensors classifier_saved;
    at::Tensor of_scores;
    loss_of(context, features, own.at(1), weights, classifier_saved, &of_scores);
    const Tensors of_pooled = classifier_->backward_input(context, classifier_saved, weights,
                                                          of_scores, need_input_gradient, kept);
    if (!need_input_gradient) {
      return {};
    }
    Tensors gradients(num_inputs_);
    gradients[spec_.features] = pool_backward(of_pooled.front(), features);
    return gradients;
  }

  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    classifier_->backward_weight(context, kept, sums);
  }

  double local_loss(const LayerContext& context, at::TensorList inputs,
                    const Tensors& weights) const override {
    Tensors saved;
    return loss_of(context, inputs[spec_.features], labels_of(context, inputs), weights, saved,
                   nullptr);
  }

 private:
  at::Tensor labels_of(const LayerContext& context, at::TensorList inputs) const {
    at::Tensor labels = spec_.labels ? inputs[num_passed_ + *spec_.labels] : context.target;
    MILLRACE_CHECK(labels.defined(), "layer " + name() + " needs the labels");
    return labels;
  }

  // The boundary tensors of a converted model have only a typical shape.
  void check_features(const at::Tensor& features, const at::Tensor& labels) const {
    const int64_t dims = features.dim();
    const bool fits = dims >= 2 && dims <= 4 && features.size(0) == labels.size(0) &&
                      (dims == 4 ? features.size(1) == spec_.pooled[0]
                                 : spec_.pooled[0] == 1 && features.size(-1) == spec_.pooled[2]);
    if (!fits) {
      throw Error(ErrorCode::kUnsupported,
                  fmt::format("the output {} of layer \"{}\" does not hold one image, sequence or "
                              "vector for each of {} samples; end the block at another layer",
                              internal::shape_text(features.sizes()), spec_.after, labels.size(0)))
          .at_key("train.local.after");
    }
  }

  bool is_pooled(const at::Tensor& images) const {
    return images.size(2) == spec_.pooled[1] && images.size(3) == spec_.pooled[2];
  }

  at::Tensor pool_forward(const at::Tensor& features) const {
    at::Tensor images = features_as_images(features);
    if (!is_pooled(images)) {
      images = at::_adaptive_avg_pool2d(images, {spec_.pooled[1], spec_.pooled[2]});
    }
    return images.reshape({features.size(0), width_});
  }

  at::Tensor pool_backward(const at::Tensor& of_pooled, const at::Tensor& features) const {
    const at::Tensor images = features_as_images(features);
    at::Tensor gradient =
        of_pooled.reshape({features.size(0), spec_.pooled[0], spec_.pooled[1], spec_.pooled[2]});
    if (!is_pooled(images)) {
      gradient = at::_adaptive_avg_pool2d_backward(gradient, images);
    }
    return gradient.reshape(features.sizes()).contiguous();
  }

  double loss_of(const LayerContext& context, const at::Tensor& features, const at::Tensor& labels,
                 const Tensors& weights, Tensors& classifier_saved, at::Tensor* of_scores) const {
    check_features(features, labels);
    const Tensors pooled = {pool_forward(features)};
    const at::Tensor scores = classifier_->forward(context, pooled, weights, classifier_saved);
    return loss_for(*loss_, context.kernels).evaluate(scores, labels, of_scores).loss;
  }

  LocalHeadSpec spec_;
  std::size_t num_passed_;
  std::size_t num_inputs_;
  int64_t width_;  // of the classifier's input
  LayerPtr classifier_;
  std::unique_ptr<Loss> loss_ = cross_entropy();
};

}  // namespace

std::vector<int64_t> pooled_shape(const std::vector<int64_t>& sample_shape, int64_t pool) {
  if (sample_shape.size() == 3) {
    return {sample_shape[0], std::min(sample_shape[1], pool), std::min(sample_shape[2], pool)};
  }
  if (sample_shape.size() == 1 || sample_shape.size() == 2) {
    return {1, 1, sample_shape.back()};
  }
  return {};
}

LayerPtr local_head(LocalHeadSpec spec, std::size_t num_passed, std::size_t num_batch_inputs) {
  return std::make_unique<LocalHead>(std::move(spec), num_passed, num_batch_inputs);
}

}  // namespace millrace
