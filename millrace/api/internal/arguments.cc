#include "millrace/api/internal/arguments.h"

#include <ATen/ops/from_blob.h>
#include <fmt/format.h>

#include <utility>

#include "millrace/train/workload.h"

namespace millrace::internal {
namespace {

TensorSpec sample_spec(const at::Tensor& tensor) {
  return {tensor.sizes().slice(1).vec(), tensor.scalar_type()};
}

class BatchDataset final : public Dataset {
 public:
  explicit BatchDataset(Batch batch) : batch_(std::move(batch)) {}

  int64_t size() const override { return batch_.input.size(0); }
  TensorSpec input() const override { return sample_spec(batch_.input); }
  TensorSpec target() const override { return sample_spec(batch_.target); }
  int64_t num_classes() const override { return 0; }
  Batch get(const int64_t* indices, int64_t count, at::ScalarType /*dtype*/) const override {
    const at::Tensor rows = at::from_blob(const_cast<int64_t*>(indices), {count}, at::kLong);
    return {batch_.input.index_select(0, rows),
            batch_.target.defined() ? batch_.target.index_select(0, rows) : at::Tensor()};
  }

 private:
  Batch batch_;
};

// Floating-point types convert into each other.
bool fits(const TensorSpec& given, const TensorSpec& expected) {
  return given.sample_shape == expected.sample_shape &&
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

std::unique_ptr<Dataset> dataset_of(const Batch& batch, const Model& model) {
  Batch checked{converted(batch.input, model.input, "inputs"), {}};
  if (batch.target.defined()) {
    checked.target = converted(batch.target, model.target, "targets");
    if (checked.target.size(0) != checked.input.size(0)) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("the batch has {} inputs but {} targets", checked.input.size(0),
                              checked.target.size(0)));
    }
  }
  return std::make_unique<BatchDataset>(std::move(checked));
}

void check_dataset(const Dataset* dataset, const Model& model, const std::string& what) {
  if (dataset == nullptr || dataset->size() < 1) {
    throw Error(ErrorCode::kInvalidArgument, what + " is missing or empty");
  }
  if (!fits(dataset->input(), model.input)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("the model expects inputs of {}, but {} has {}", to_string(model.input),
                            what, to_string(dataset->input())));
  }
  check_fit(model, *dataset);
}

}  // namespace millrace::internal
