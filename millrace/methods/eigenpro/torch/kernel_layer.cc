#include "millrace/methods/eigenpro/torch/kernel_layer.h"

#include <ATen/ops/tensor.h>
#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include <algorithm>
#include <memory>
#include <string_view>
#include <unordered_map>
#include <utility>

namespace millrace::internal {
namespace {

// `matrix` is contiguous.
std::string_view bytes_of_row(const at::Tensor& matrix, int64_t row) {
  const int64_t bytes = matrix.size(1) * matrix.element_size();
  return {static_cast<const char*>(matrix.const_data_ptr()) + row * bytes,
          static_cast<std::size_t>(bytes)};
}

at::Tensor row_numbers(const std::vector<int64_t>& rows) {
  return at::tensor(at::IntArrayRef(rows), at::TensorOptions().dtype(at::kLong));
}

// What a layer and its shards share.
struct IndexedCentres {
  explicit IndexedCentres(KernelMachine given)
      : machine(std::move(given)), norms(squared_norms(machine.centres)) {
    for (int64_t row = 0; row < machine.centres.size(0); ++row) {
      row_of.try_emplace(bytes_of_row(machine.centres, row), row);
    }
  }

  KernelMachine machine;
  at::Tensor norms;
  // A batch does not carry its samples' indices. Equal samples have the same basis function, so the
  // first of them takes all their updates.
  std::unordered_map<std::string_view, int64_t> row_of;
};

class KernelMachineLayer final : public Layer {
 public:
  KernelMachineLayer(std::string layer_name, std::shared_ptr<const IndexedCentres> all,
                     RowRange own)
      : Layer(std::move(layer_name)), all_(std::move(all)), own_(own) {
    const std::vector<int64_t>& subsample = machine().subsample;
    const auto first = std::ranges::lower_bound(subsample, own.begin);
    first_in_subsample_ = first - subsample.begin();
    std::vector<int64_t> rows(first, std::ranges::lower_bound(subsample, own.end));
    for (int64_t& row : rows) {
      row -= own.begin;
    }
    subsample_rows_ = row_numbers(rows);
  }

  const char* kind() const override { return "kernel_machine"; }
  bool preconditions_gradient() const override { return true; }

  TensorSpec output(const TensorSpecs& inputs) const override {
    const TensorSpec expected{{features()}, machine().centres.scalar_type()};
    if (inputs.size() != 1 || inputs.front().dtype != expected.dtype ||
        inputs.front().sample_elements() != features()) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("layer \"{}\" ({}): expected one input with the elements of a "
                              "centre, {}",
                              name(), kind(), to_string(expected)));
    }
    return {{machine().outputs}, expected.dtype};
  }

  std::vector<ParameterSpec> parameters() const override {
    return {ParameterSpec{.name = "weight",
                          .shape = {num_own(), machine().outputs},
                          .rows = std::vector<RowRange>(is_shard() ? 1 : 0, own_)}};
  }

  double forward_flops(const TensorSpecs& /*inputs*/) const override {
    return 2 * static_cast<double>(num_own()) * static_cast<double>(features() + machine().outputs);
  }

  LayerPtr split(int part, int parts) const override {
    const int64_t count = machine().centres.size(0);
    if (count < parts) {
      return nullptr;
    }
    return std::make_unique<KernelMachineLayer>(name(), all_, rows_of_part(count, part, parts));
  }

  at::Tensor forward(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                     Tensors& saved) const override {
    const at::Tensor points = inputs.front().reshape({-1, features()}).contiguous();
    const at::Tensor block =
        kernel_matrix(machine().kernel, points, own_rows(machine().centres), own_rows(all_->norms));
    if (context.training) {
      saved = {points, block.index_select(1, subsample_rows_)};
    }
    return summed(context, block.mm(weights.front()));
  }

  // Keeps X, G and K(S, X) G.
  Tensors backward_input(const LayerContext& context, Tensors& saved, const Tensors& /*weights*/,
                         const at::Tensor& grad, bool need_input_gradient,
                         Tensors& kept) const override {
    MILLRACE_CHECK(!need_input_gradient, "a kernel machine must be the model's first layer");
    kept = {saved[0], grad};
    if (!machine().subsample.empty()) {
      at::Tensor product =
          at::zeros({std::ssize(machine().subsample), machine().outputs}, grad.options());
      own_subsample(product).copy_(saved[1].t().mm(grad));
      kept.push_back(summed(context, std::move(product)));
    }
    saved.clear();
    return {};
  }

  void backward_weight(const LayerContext& /*context*/, const Tensors& kept,
                       const Tensors& sums) const override {
    add_to_own_centres(kept[0], kept[1], sums.front());
    if (subsample_rows_.numel() > 0) {
      const at::Tensor factor = machine().factor();
      const at::Tensor correction = own_subsample(factor).mm(factor.t().mm(kept[2]));
      sums.front().index_add_(0, subsample_rows_, correction.neg_());
    }
  }

 private:
  const KernelMachine& machine() const { return all_->machine; }
  int64_t features() const { return machine().centres.size(1); }
  int64_t num_own() const { return own_.end - own_.begin; }
  bool is_shard() const { return num_own() < machine().centres.size(0); }

  // This shard's part of a tensor with a row per centre, or per centre of the subsample.
  at::Tensor own_rows(const at::Tensor& whole) const {
    return whole.narrow(0, own_.begin, num_own());
  }
  at::Tensor own_subsample(const at::Tensor& whole) const {
    return whole.narrow(0, first_in_subsample_, subsample_rows_.numel());
  }

  at::Tensor summed(const LayerContext& context, at::Tensor partial) const {
    if (!is_shard()) {
      return partial;
    }
    MILLRACE_CHECK(context.peers != nullptr, "a shard of a kernel machine needs its peers");
    return context.peers->sum(std::move(partial));
  }

  void add_to_own_centres(const at::Tensor& points, const at::Tensor& grad,
                          const at::Tensor& sum) const {
    std::vector<int64_t> samples;
    std::vector<int64_t> rows;
    for (int64_t sample = 0; sample < points.size(0); ++sample) {
      const auto found = all_->row_of.find(bytes_of_row(points, sample));
      if (found == all_->row_of.end()) {
        throw Error(ErrorCode::kInvalidArgument,
                    "a kernel machine trains only on its centres, but this sample is none of "
                    "them; use a dataset that returns the same samples in every epoch")
            .at_key("data");
      }
      if (found->second >= own_.begin && found->second < own_.end) {
        samples.push_back(sample);
        rows.push_back(found->second - own_.begin);
      }
    }
    if (!rows.empty()) {
      sum.index_add_(0, row_numbers(rows), grad.index_select(0, row_numbers(samples)));
    }
  }

  std::shared_ptr<const IndexedCentres> all_;
  RowRange own_;
  int64_t first_in_subsample_ = 0;
  at::Tensor subsample_rows_;  // the subsample's centres in this shard, counted from own_.begin
};

}  // namespace

LayerPtr kernel_layer(std::string name, KernelMachine machine) {
  MILLRACE_CHECK(machine.centres.dim() == 2 && machine.centres.is_contiguous());
  const RowRange whole{0, machine.centres.size(0)};
  return std::make_unique<KernelMachineLayer>(
      std::move(name), std::make_shared<IndexedCentres>(std::move(machine)), whole);
}

}  // namespace millrace::internal
