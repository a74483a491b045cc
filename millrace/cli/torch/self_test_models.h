// The models and data of the self-test.
#pragma once

#include <cstdint>

#include "millrace/data/dataset.h"
#include "millrace/model/model.h"

namespace millrace::internal {

Model dense_test_model(at::ScalarType dtype);
Model dropout_test_model(at::ScalarType dtype);
Model image_test_model(at::ScalarType dtype);  // convolution, batch norm, pooling, focal loss
Model token_test_model(at::ScalarType dtype);  // tied embedding, attention, LSTM

// Fixed random samples for one of these models.
class SelfTestData final : public Dataset {
 public:
  SelfTestData(const Model& model, int64_t size)
      : input_(model.input), target_(model.target), size_(size) {}

  int64_t size() const override { return size_; }
  TensorSpec input() const override { return input_; }
  TensorSpec target() const override { return target_; }
  int64_t num_classes() const override;
  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override;

 private:
  TensorSpec input_;
  TensorSpec target_;
  int64_t size_;
};

}  // namespace millrace::internal
