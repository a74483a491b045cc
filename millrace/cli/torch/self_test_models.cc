#include "millrace/cli/torch/self_test_models.h"

#include <ATen/ops/empty.h>

#include <string>
#include <utility>
#include <vector>

#include "millrace/model/layers.h"

namespace millrace::internal {
namespace {

constexpr int64_t kSelfTestClasses = 5;

Model empty_classifier(const std::string& name, TensorSpec input) {
  Model model;
  model.name = name;
  model.input = std::move(input);
  model.target = {{}, at::kLong};
  model.loss = cross_entropy();
  return model;
}

Model perceptron(at::ScalarType dtype, bool drops) {
  Model model = empty_classifier("dense", {{8}, dtype});
  model.append(linear("fc1", 8, 18));
  model.append(tanh("tanh"));
  model.append(linear("fc2", 18, 18));
  model.append(drops ? dropout("dropout", 0.3) : gelu("gelu"));
  model.append(linear("fc3", 18, kSelfTestClasses));
  return model;
}

// Classes for an int64 spec; otherwise real numbers of `dtype`.
at::Tensor random_samples(const RandomKey& key, const TensorSpec& spec, at::IntArrayRef indices,
                          at::ScalarType dtype) {
  std::vector<int64_t> shape = {static_cast<int64_t>(indices.size())};
  for (const int64_t size : spec.sample_shape) {
    shape.push_back(size);
  }
  const bool classes = spec.dtype == at::kLong;
  const at::Tensor samples = at::empty(shape, at::kDouble);
  auto* next = samples.data_ptr<double>();
  for (const int64_t index : indices) {
    const RandomKey own = key.with(static_cast<uint64_t>(index));
    for (uint64_t i = 0; std::cmp_less(i, spec.sample_elements()); ++i) {
      *next++ = classes ? static_cast<double>(own.below(i, kSelfTestClasses)) : own.normal(i);
    }
  }
  return samples.to(classes ? at::kLong : dtype);
}

}  // namespace

Model dense_test_model(at::ScalarType dtype) { return perceptron(dtype, false); }
Model dropout_test_model(at::ScalarType dtype) { return perceptron(dtype, true); }

Model image_test_model(at::ScalarType dtype) {
  Model model = empty_classifier("images", {{2, 6, 6}, dtype});
  model.loss = focal_loss();
  model.append(conv2d("conv", 2, 4, 3, 1, 1, /*bias=*/false));
  model.append(batch_norm2d("norm", 4));
  model.append(relu("relu"));
  model.append(max_pool2d("pool", 2));
  model.append(global_average_pool("mean"));
  model.append(linear("fc", 4, kSelfTestClasses));
  return model;
}

Model token_test_model(at::ScalarType dtype) {
  constexpr int64_t kLength = 4;
  constexpr int64_t kWidth = 8;
  Model model = empty_classifier("tokens", {{kLength}, at::kLong});
  model.target = model.input;
  model.append(embedding("embed", kSelfTestClasses, kWidth, dtype));
  model.append(position_embedding("position", kLength, kWidth));
  model.append(layer_norm("norm", kWidth));
  model.append(linear("qkv", kWidth, 3 * kWidth));
  model.append(attention("attention", kWidth, 2));
  model.append(lstm("lstm", kWidth, kWidth));
  model.append(tied_linear("head", "embed", kWidth, kSelfTestClasses));
  return model;
}

int64_t SelfTestData::num_classes() const { return kSelfTestClasses; }

Batch SelfTestData::get(const int64_t* indices, int64_t count, at::ScalarType dtype) const {
  const at::IntArrayRef wanted(indices, static_cast<std::size_t>(count));
  return {random_samples(RandomKey(1), input_, wanted, dtype),
          random_samples(RandomKey(2), target_, wanted, dtype)};
}

}  // namespace millrace::internal
