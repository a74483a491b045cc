#include "millrace/model/exec/pointwise_chain.h"

#include <ATen/EmptyTensor.h>
#include <ATen/ops/empty_strided.h>
#include <c10/util/accumulate.h>
#include <c10/util/strides.h>

#include <algorithm>
#include <exception>
#include <numeric>
#include <utility>

#include "millrace/kernels/parallel.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/operators.h"

namespace millrace::internal {
namespace {

// Limits a chain's values, each of which takes a chunk of the cache.
constexpr std::size_t kMostChainValues = 64;

bool is_same_layout(const ElementLayout& a, const ElementLayout& b) {
  return a.sizes == b.sizes && a.strides == b.strides;
}

ElementLayout element_layout(const at::Tensor& tensor) {
  return {at::DimVector(tensor.sizes()), at::DimVector(tensor.strides()), tensor.is_contiguous(),
          tensor.is_non_overlapping_and_dense()};
}

// Throws c10::Error for sizes that no tensor can have.
ElementLayout contiguous_layout(at::IntArrayRef sizes) {
  at::detail::check_size_nonnegative(sizes);
  at::detail::computeStorageNbytesContiguous(sizes, sizeof(float));
  return {at::DimVector(sizes), c10::contiguous_strides(sizes)};
}

std::optional<at::DimVector> broadcast_sizes(const std::vector<ElementLayout>& operands) {
  at::DimVector sizes;
  for (const ElementLayout& operand : operands) {
    while (sizes.size() < operand.sizes.size()) {
      sizes.insert(sizes.begin(), int64_t{1});
    }
    std::size_t dim = sizes.size() - operand.sizes.size();
    for (const int64_t size : operand.sizes) {
      if (size != 1 && sizes[dim] != 1 && sizes[dim] != size) {
        return std::nullopt;
      }
      sizes[dim] = std::max(sizes[dim], size);
      ++dim;
    }
  }
  return sizes;
}

// The layout that libtorch gives the result, where that is evident. Otherwise an exact operation is
// left to libtorch, and an approximation becomes contiguous.
std::optional<ElementLayout> result_layout(kernels::PointwiseOp op,
                                           const std::vector<ElementLayout>& operands) {
  const std::optional<at::DimVector> sizes = broadcast_sizes(operands);
  if (!sizes) {
    return std::nullopt;
  }
  const auto permuted = std::ranges::find(operands, false, &ElementLayout::contiguous);
  if (permuted == operands.end()) {
    return contiguous_layout(*sizes);
  }
  const auto agrees = [&permuted](const ElementLayout& operand) {
    return operand.sizes.empty() || is_same_layout(operand, *permuted);
  };
  const bool keeps_strides = op != kernels::PointwiseOp::kSelect;  // masked_fill does not
  if (keeps_strides && permuted->dense && std::ranges::all_of(operands, agrees)) {
    return *permuted;
  }
  if (kernels::is_exact(op)) {
    return std::nullopt;
  }
  return contiguous_layout(*sizes);
}

// The tensor, broadcast to the results' sizes, in the order in which these lie in memory.
kernels::StridedArray strided_array(const at::Tensor& tensor, const ElementLayout& results) {
  std::vector<int64_t> dims(results.sizes.size());
  std::iota(dims.begin(), dims.end(), 0);
  std::sort(dims.begin(), dims.end(),
            [&results](int64_t a, int64_t b) { return results.strides[a] < results.strides[b]; });
  kernels::StridedArray array;
  for (const int64_t dim : dims) {
    const int64_t size = results.sizes[dim];
    if (size == 1) {
      continue;
    }
    const int64_t own = dim - (static_cast<int64_t>(dims.size()) - tensor.dim());
    const int64_t stride = own < 0 || tensor.size(own) == 1 ? 0 : tensor.stride(own);
    if (!array.extents.empty() &&
        array.extents.back().size * array.extents.back().stride == stride) {
      array.extents.back().size *= size;
    } else {
      array.extents.push_back({size, stride});
    }
  }
  if (array.extents.empty()) {
    array.extents.emplace_back();
  }
  if (tensor.scalar_type() == at::kBool) {
    array.data = tensor.const_data_ptr<bool>();
  } else {
    array.data = tensor.const_data_ptr<float>();
  }
  return array;
}

}  // namespace

bool PointwiseChain::append(const PointwiseNode& node,
                            const std::vector<CompiledArgument>& arguments) {
  if (program_.size() >= kMostChainValues) {
    return false;
  }
  if (!node.op) {
    return append_draws(node.output, arguments);
  }
  if (!has_suitable_dtypes(node) || !adopt(result_layout(*node.op, operand_layouts(node)))) {
    return false;
  }
  kernels::PointwiseOperation operation{*node.op};
  for (std::size_t i = 0; i < node.operands.size(); ++i) {
    operation.operands.at(i) = add_operand(node.operands[i]);
  }
  for (std::size_t i = 0; i < node.operands.size(); ++i) {
    described_[operation.operands.at(i)].last_reader = program_.size();
  }
  const bool compares = operation.op == kernels::PointwiseOp::kLess ||
                        operation.op == kernels::PointwiseOp::kLessEqual;
  program_.push_back({operation});
  described_.push_back({.value = node.output, .is_result = true, .is_boolean = compares});
  return true;
}

bool PointwiseChain::append_draws(GraphValue output,
                                  const std::vector<CompiledArgument>& arguments) {
  const auto argument = [&](std::size_t i) { return arguments.at(i)(values_, symbols_); };
  try {
    const std::vector<int64_t> sizes = argument(0).toIntVector();
    ElementLayout layout = contiguous_layout(sizes);
    const kernels::UniformDraws draws =
        uniform_draws(sizes, argument(1).toInt(), argument(2).toInt(), argument(3).toTensor());
    if (draws.count == 0 || !adopt(std::move(layout))) {
      return false;
    }
    program_.push_back({draws});
  } catch (const std::exception&) {  // the operator reports it, under its own name
    return false;
  }
  described_.push_back({.value = output, .is_result = true});
  return true;
}

std::optional<std::size_t> PointwiseChain::find(GraphValue value) const {
  for (std::size_t i = 0; value.defined() && i < described_.size(); ++i) {
    if (described_[i].value == value) {
      return i;
    }
  }
  return std::nullopt;
}

// Returns the value's dtype, unless the kernel cannot read it.
std::optional<at::ScalarType> PointwiseChain::dtype_of(GraphValue value) const {
  if (const std::optional<std::size_t> found = find(value)) {
    return described_[*found].is_boolean ? at::kBool : at::kFloat;
  }
  const at::Tensor& tensor = values_[value.index];
  const bool is_mask = tensor.defined() && tensor.is_cpu() && tensor.scalar_type() == at::kBool &&
                       tensor.layout() == at::kStrided && tensor.numel() > 0;
  if (is_mask || is_cpu_float(tensor)) {
    return tensor.scalar_type();
  }
  return std::nullopt;
}

// Whether libtorch would compute the node in float32.
bool PointwiseChain::has_suitable_dtypes(const PointwiseNode& node) const {
  const bool casts = node.op == kernels::PointwiseOp::kCopy;
  const bool takes_masks = casts || node.op == kernels::PointwiseOp::kMultiply;
  bool decided = false;  // constants adopt the dtype of a tensor
  for (std::size_t i = 0; i < node.operands.size(); ++i) {
    const GraphValue value = node.operands[i].value;
    const std::optional<at::ScalarType> dtype =
        value.defined() ? dtype_of(value) : std::optional(at::kFloat);
    const bool is_condition = i == 0 && node.op == kernels::PointwiseOp::kSelect;
    if (!dtype || (!takes_masks && is_condition != (*dtype == at::kBool))) {
      return false;
    }
    decided = decided || (value.defined() && (casts || *dtype == at::kFloat));
  }
  return decided;
}

std::vector<ElementLayout> PointwiseChain::operand_layouts(const PointwiseNode& node) const {
  std::vector<ElementLayout> layouts;
  for (const PointwiseNode::Operand& operand : node.operands) {
    const std::optional<std::size_t> found = find(operand.value);
    if (found && described_[*found].is_result) {
      layouts.push_back(layout_);
    } else if (operand.value.defined()) {
      layouts.push_back(element_layout(values_[operand.value.index]));
    }
  }
  return layouts;
}

bool PointwiseChain::adopt(std::optional<ElementLayout> layout) {
  if (layout && program_.empty()) {
    layout_ = std::move(*layout);
    return true;
  }
  return layout && is_same_layout(*layout, layout_);
}

std::size_t PointwiseChain::add_operand(const PointwiseNode::Operand& operand) {
  if (const std::optional<std::size_t> found = find(operand.value)) {
    return *found;
  }
  ChainValue described{operand.value};
  if (operand.value.defined()) {
    const at::Tensor& tensor = values_[operand.value.index];
    described.is_boolean = tensor.scalar_type() == at::kBool;
    program_.push_back({strided_array(tensor, layout_)});
  } else {
    program_.push_back({operand.constant});
  }
  described_.push_back(described);
  return program_.size() - 1;
}

// Takes over an operand's tensor if nothing reads that afterwards.
at::Tensor PointwiseChain::tensor_for(std::size_t result, const ValueSet& dead) {
  const bool is_boolean = described_[result].is_boolean;
  for (const ChainValue& operand : described_) {
    if (is_boolean || !operand.value.defined() || operand.is_result || operand.is_boolean ||
        operand.last_reader > result || !dead.contains(operand.value)) {
      continue;
    }
    at::Tensor& tensor = values_[operand.value.index];
    if (is_exclusive_dense(tensor) && is_same_layout(element_layout(tensor), layout_)) {
      return std::exchange(tensor, at::Tensor());
    }
  }
  return at::empty_strided(layout_.sizes, layout_.strides, is_boolean ? at::kBool : at::kFloat);
}

void PointwiseChain::run(const ValueSet& dead) {
  for (std::size_t i = 0; i < described_.size(); ++i) {
    const ChainValue& result = described_[i];
    if (!result.is_result || dead.contains(result.value)) {
      continue;
    }
    const at::Tensor& tensor = values_[result.value.index] = tensor_for(i, dead);
    if (result.is_boolean) {
      program_[i].booleans = tensor.data_ptr<bool>();
    } else {
      program_[i].floats = tensor.data_ptr<float>();
    }
  }
  kernels::parallel_pointwise(intra_op_threads(), program_, c10::multiply_integers(layout_.sizes));
  for (const GraphValue value : dead) {
    values_[value.index].reset();
  }
}

}  // namespace millrace::internal
