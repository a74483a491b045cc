#include <ATen/ops/arange.h>
#include <gtest/gtest.h>

#include <map>
#include <string>
#include <vector>

#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/data/dataset.h"
#include "millrace/runtime/checkpoint/safetensors.h"

namespace millrace {
namespace {

// Three training samples and a test sample. An undefined `value` leaves the tensor `name` out.
DataSplits tensor_file_with(const std::string& name, const at::Tensor& value) {
  std::map<std::string, at::Tensor> tensors = {
      {"train.input", at::arange(6, at::kFloat).view({3, 2})},
      {"train.target", at::arange(3, at::kLong)},
      {"test.input", at::arange(2, at::kFloat).view({1, 2})},
      {"test.target", at::arange(1, at::kLong).add(6)}};
  tensors[name] = value;
  std::vector<NamedTensor> stored;
  for (const auto& [key, tensor] : tensors) {
    if (tensor.defined()) {
      stored.push_back({key, "", tensor});
    }
  }
  const ScratchFolder folder;
  write_file_atomically(folder.file("data.safetensors"), encode_safetensors(stored));
  Document options{"[data]", Value::map()};
  options.root.set("path", Value::of(folder.file("data.safetensors")));
  Reader reader(options);
  return find_dataset("tensors").make(reader, 1);
}

TEST(TensorFile, GivesTheRowsThatAreAskedFor) {
  const DataSplits data = tensor_file_with("", {});
  const int64_t last = 2;
  const Batch batch = data.train->get(&last, 1, at::kDouble);
  EXPECT_TRUE(batch.input.equal(at::arange(2, at::kDouble).add(4).view({1, 2})));
  EXPECT_EQ(batch.target.item<int64_t>(), 2);
  EXPECT_EQ(data.train->num_classes(), 7);
  EXPECT_EQ(data.test->size(), 1);
  EXPECT_NE(data.train->fingerprint(),
            tensor_file_with("train.target", at::arange(3, at::kLong).add(1)).train->fingerprint());
}

TEST(TensorFile, RejectsTensorsThatDoNotFit) {
  const at::Tensor three = at::arange(3, at::kLong);
  for (const at::Tensor& target :
       {at::Tensor(), three.sum(), three.slice(0, 1), three.neg(), three.mul(1'000'000),
        three.to(at::kFloat), three.view({3, 1})}) {
    EXPECT_THROW(tensor_file_with("train.target", target), Error);
  }
  EXPECT_THROW(tensor_file_with("train.weight", three), Error);
}

}  // namespace
}  // namespace millrace
