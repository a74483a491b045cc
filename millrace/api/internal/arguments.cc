#include "millrace/api/internal/arguments.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/tensor.h>
#include <fmt/format.h>

#include <algorithm>
#include <numeric>
#include <utility>

#include "millrace/api/internal/given_model.h"
#include "millrace/base/counted.h"
#include "millrace/model/convert/converted.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/train/workload.h"

namespace millrace::internal {
namespace {

TensorSpec sample_spec(const at::Tensor& tensor) {
  return {tensor.sizes().slice(1).vec(), tensor.scalar_type()};
}

class BatchDataset final : public Dataset {
 public:
  BatchDataset(Batch batch, const BatchSignature* signature)
      : batch_(std::move(batch)), signature_(signature) {}

  int64_t size() const override { return batch_.input.size(0); }
  TensorSpec input() const override { return sample_spec(batch_.input); }
  TensorSpec target() const override {
    return batch_.target.defined() ? sample_spec(batch_.target) : TensorSpec();
  }
  int64_t num_classes() const override { return 0; }
  Batch get(const int64_t* indices, int64_t count, at::ScalarType /*dtype*/) const override {
    const at::Tensor rows = at::tensor(at::IntArrayRef(indices, indices + count), at::kLong);
    Tensors tensors = {batch_.input, batch_.target};
    tensors.insert(tensors.end(), batch_.extra.begin(), batch_.extra.end());
    for (std::size_t i = 0; i < tensors.size(); ++i) {
      if (tensors[i].defined() && (signature_ == nullptr || signature_->has_samples(i))) {
        tensors[i] = tensors[i].index_select(0, rows);
      }
    }
    return batch_of(std::move(tensors));
  }

 private:
  Batch batch_;
  const BatchSignature* signature_;  // of a converted model; else null
};

class DatasetStream final : public BatchStream {
 public:
  DatasetStream(const Dataset& dataset, int64_t batch, at::ScalarType dtype)
      : dataset_(dataset), batch_(batch), dtype_(dtype) {}

  void begin(int64_t /*epoch*/, int64_t skipped) override { first_ = skipped * batch_; }
  std::optional<StepInput> next() override {
    if (first_ >= dataset_.size()) {
      return std::nullopt;
    }
    std::vector<int64_t> indices(
        static_cast<std::size_t>(std::min(batch_, dataset_.size() - first_)));
    std::iota(indices.begin(), indices.end(), first_);
    first_ += batch_;
    return StepInput{dataset_.get(indices.data(), std::ssize(indices), dtype_)};
  }

 private:
  const Dataset& dataset_;
  int64_t batch_;
  at::ScalarType dtype_;
  int64_t first_ = 0;
};

// Floating-point types convert into each other.
bool fits(const TensorSpec& given, const TensorSpec& expected) {
  return (expected.dynamic || given.sample_shape == expected.sample_shape) &&
         (given.dtype == expected.dtype ||
          (at::isFloatingType(given.dtype) && at::isFloatingType(expected.dtype)));
}

at::Tensor converted(const at::Tensor& tensor, const TensorSpec& expected, const char* what) {
  if (!tensor.defined() || tensor.dim() == 0 || tensor.size(0) == 0) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected {} with at least one sample in dimension 0", what));
  }
  if (!fits(sample_spec(tensor), expected)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected {} of {}, found {}", what, to_string(expected),
                            to_string(sample_spec(tensor))));
  }
  return tensor.detach().to(at::kCPU, expected.dtype);
}

}  // namespace

Batch checked_batch(const Batch& batch, const Model& model) {
  if (model.converted != nullptr) {
    model.converted->signature.check(batch);
    return batch;
  }
  if (batch.extra.size() != model.extra_inputs.size()) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("the model takes {}, but the batch has {}",
                    counted(1 + model.extra_inputs.size(), "input"), 1 + batch.extra.size()));
  }
  Batch checked{converted(batch.input, model.input, "inputs"), {}};
  const auto beside_input = [&](const at::Tensor& tensor, const TensorSpec& spec,
                                const char* what) {
    at::Tensor result = converted(tensor, spec, what);
    if (result.size(0) != checked.samples()) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("the batch has {} but {} {}", counted(checked.samples(), "input"),
                              result.size(0), what));
    }
    return result;
  };
  if (batch.target.defined()) {
    checked.target = beside_input(batch.target, model.target, "targets");
  }
  for (std::size_t i = 0; i < batch.extra.size(); ++i) {
    checked.extra.push_back(beside_input(batch.extra[i], model.extra_inputs[i], "extra inputs"));
  }
  return checked;
}

BatchList prediction_batches(const Tensors& inputs, const Model& model, int64_t batch) {
  if (inputs.empty()) {
    throw Error(ErrorCode::kInvalidArgument, "expected at least one input tensor");
  }
  if (model.converted != nullptr) {
    return BatchList({{checked_batch(batch_of(inputs), model_for(model, ModelPurpose::kPredict))}});
  }
  const Batch whole =
      checked_batch({inputs.front(), {}, {inputs.begin() + 1, inputs.end()}}, model);
  std::vector<StepInput> batches;
  for (int64_t first = 0; first < whole.samples(); first += batch) {
    batches.push_back(
        {microbatch_of(model, whole, first, std::min(batch, whole.samples() - first))});
  }
  return BatchList(std::move(batches));
}

Tensors joined_outputs(const std::vector<Tensors>& outputs) {
  Tensors joined = outputs.front();
  for (std::size_t k = 0; k < joined.size(); ++k) {
    Tensors parts;
    for (const Tensors& of_batch : outputs) {
      parts.push_back(of_batch[k]);
    }
    joined[k] = parts.size() == 1 ? parts.front().clone() : at::cat(parts);
  }
  return joined;
}

std::unique_ptr<Dataset> dataset_of(const Batch& batch, const Model& model) {
  return std::make_unique<BatchDataset>(
      checked_batch(batch, model),
      model.converted == nullptr ? nullptr : &model.converted->signature);
}

void check_dataset(const Dataset* dataset, const Model& model, const std::string& what) {
  if (dataset == nullptr || dataset->size() < 1) {
    throw Error(ErrorCode::kInvalidArgument, what + " is missing or empty");
  }
  if (model.converted == nullptr && !fits(dataset->input(), model.input)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("the model expects inputs of {}, but {} has {}", to_string(model.input),
                            what, to_string(dataset->input())));
  }
  check_fit(model, *dataset);
}

std::unique_ptr<BatchStream> stream_of(const Dataset& dataset, int64_t batch,
                                       at::ScalarType dtype) {
  return std::make_unique<DatasetStream>(dataset, batch, dtype);
}

StateDict numbered(const Tensors& tensors) {
  StateDict all;
  for (const at::Tensor& tensor : tensors) {
    all.emplace(std::to_string(all.size()), tensor.detach());
  }
  return all;
}

Tensors in_order(const StateDict& tensors) {
  Tensors list(tensors.size());
  for (const auto& [position, tensor] : tensors) {
    list.at(std::stoul(position)) = tensor;
  }
  return list;
}

Batch training_batch(const Batch& batch, const Model& model) {
  if (model.layers.empty()) {  // nothing reads the batch
    return batch;
  }
  check_model_takes(model, "single batches");
  if (!batch.target.defined() && model.converted == nullptr) {
    throw Error(ErrorCode::kInvalidArgument, "step() needs a batch with targets");
  }
  return checked_batch(batch, model);
}

StateDict cloned(StateDict state) {
  for (auto& [name, tensor] : state) {
    tensor = tensor.clone();
  }
  return state;
}

void check_single_steps(const std::string& schedule) {
  if (!has_flush(*find_schedule(schedule).builtin)) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("step() needs a schedule with a flush, and {} has none; call fit(), or "
                            "use 1f1b",
                            schedule))
        .at_key("parallel.schedule");
  }
}

void check_epochs(bool streamed, int64_t epochs) {
  if (!streamed || epochs < 1) {
    throw Error(
        ErrorCode::kInvalidArgument,
        "fit() on streams needs at least one epoch, and a trainer that was given an example batch");
  }
  constexpr int64_t kMostEpochs = 1'000'000'000;  // so that no count of steps overflows
  if (epochs > kMostEpochs) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected at most {} epochs, found {}", kMostEpochs, epochs));
  }
}

}  // namespace millrace::internal
