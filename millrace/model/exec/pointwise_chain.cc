#include "millrace/model/exec/pointwise_chain.h"

#include <ATen/EmptyTensor.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_strided.h>
#include <c10/util/accumulate.h>
#include <c10/util/strides.h>

#include <algorithm>
#include <cmath>
#include <exception>
#include <numeric>
#include <span>
#include <utility>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/kernels/parallel.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/operators.h"

namespace millrace::internal {
namespace {

// Limits a chain's values, each of which takes a chunk of the cache.
constexpr std::size_t kMostChainValues = 64;
// libtorch reduces shorter rows faster, many at a time.
constexpr int64_t kLeastReducedWidth = 512;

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
    array.data = tensor.const_data_ptr();
  }
  return array;
}

// Returns the node with the constants that libtorch uses in this dtype. Nothing if one overflows,
// which some operators report. A second factor, a divisor and a threshold stay in float32.
std::optional<PointwiseNode> with_constants_in(PointwiseNode node, at::ScalarType dtype) {
  using enum kernels::PointwiseOp;
  if (!is_16_bit_float(dtype) || node.op == kThresholdBackward) {
    return node;
  }
  const std::size_t count = node.op == kMultiply || node.op == kDivide ? 1 : node.operands.size();
  for (auto& [value, constant] : std::span(node.operands).first(count)) {
    const float rounded = dtype == at::kHalf ? static_cast<float>(at::Half(constant))
                                             : static_cast<float>(at::BFloat16(constant));
    if (std::isinf(rounded) != std::isinf(constant)) {
      return std::nullopt;
    }
    constant = rounded;
  }
  return node;
}

}  // namespace

bool PointwiseChain::append(const PointwiseNode& node,
                            const std::vector<CompiledArgument>& arguments) {
  if (program_.size() >= kMostChainValues) {
    return false;
  }
  if (!node.op) {
    return node.reduction ? append_reduction(node) : append_draws(node.output, arguments);
  }
  const std::optional<at::ScalarType> common = common_dtype(node);
  if (!common) {
    return false;
  }
  const std::optional<PointwiseNode> typed = with_constants_in(node, *common);
  std::optional<ElementLayout> layout = result_layout(*node.op, operand_layouts(node));
  if (!typed || !layout || (common == at::kLong && !has_small_integers(node, *layout)) ||
      !adopt(std::move(layout))) {
    return false;
  }
  kernels::PointwiseOperation operation{*node.op};
  for (std::size_t i = 0; i < node.operands.size(); ++i) {
    operation.operands.at(i) = add_operand(typed->operands[i]);
  }
  for (std::size_t i = 0; i < node.operands.size(); ++i) {
    described_[operation.operands.at(i)].last_reader = program_.size();
  }
  const at::ScalarType dtype = kernels::gives_booleans(operation.op) ? at::kBool : *common;
  program_.push_back({.source = operation, .format = float_format(dtype)});
  described_.push_back({.value = node.output, .dtype = dtype, .is_result = true});
  return true;
}

bool PointwiseChain::append_reduction(const PointwiseNode& node) {
  const std::optional<OperandType> type = type_of(node.operands.front().value);
  if (!node.reduction || !type || !type->has_dims || !has_float_format(type->dtype)) {
    return false;
  }
  const ElementLayout given = operand_layouts(node).front();
  const int64_t width = given.sizes.back();
  if (width < kLeastReducedWidth || !given.contiguous || !adopt(contiguous_layout(given.sizes))) {
    return false;
  }
  at::DimVector sizes = given.sizes;
  sizes.pop_back();
  if (node.keeps_dim) {
    sizes.push_back(1);
  }
  const std::size_t operand = add_operand(node.operands.front());
  described_[operand].last_reader = program_.size();
  program_.push_back({.source = kernels::RowReduction{*node.reduction, operand, width},
                      .format = float_format(type->dtype)});
  described_.push_back(
      {.value = node.output, .dtype = type->dtype, .is_result = true, .reduced_sizes = sizes});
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

// Returns nothing if the kernel cannot read the value.
std::optional<PointwiseChain::OperandType> PointwiseChain::type_of(GraphValue value) const {
  if (const std::optional<std::size_t> found = find(value); found && described_[*found].is_result) {
    const ChainValue& result = described_[*found];
    return result.reduced_sizes ? std::nullopt
                                : std::optional(OperandType{result.dtype, !layout_.sizes.empty()});
  }
  const at::Tensor& tensor = values_[value.index];
  if (!is_cpu_array(tensor)) {
    return std::nullopt;
  }
  return OperandType{tensor.scalar_type(), tensor.dim() > 0};
}

// Returns the dtype to which libtorch converts the operands, if the kernel gives the same results.
std::optional<at::ScalarType> PointwiseChain::common_dtype(const PointwiseNode& node) const {
  using enum kernels::PointwiseOp;
  std::optional<OperandType> common;  // constants adopt the dtype of a tensor
  for (std::size_t i = 0; i < node.operands.size(); ++i) {
    if (!node.operands[i].value.defined()) {
      continue;
    }
    const std::optional<OperandType> type = type_of(node.operands[i].value);
    const bool needs_mask = node.op == kNot || (i == 0 && node.op == kSelect);
    if (!type) {
      return std::nullopt;
    }
    if (type->dtype == at::kBool && (needs_mask || node.op == kMultiply || node.op == kCopy)) {
      continue;
    }
    if (needs_mask || (!has_float_format(type->dtype) && type->dtype != at::kLong)) {
      return std::nullopt;
    }
    if (!common || common->dtype == type->dtype) {
      common = type;
    } else if (common->has_dims && type->has_dims && common->dtype != at::kLong &&
               type->dtype != at::kLong) {
      common->dtype = at::kFloat;
    } else {
      return std::nullopt;
    }
  }
  if (node.op == kCopy) {
    // A weight's copy in 16 bits may be cached.
    const bool may_be_cached = node.cast_dtype != at::kFloat && !find(node.operands[0].value);
    return may_be_cached || (common && common->dtype == at::kLong) ? std::nullopt
                                                                   : std::optional(node.cast_dtype);
  }
  if (node.op == kNot) {
    return at::kBool;
  }
  // In 16 bits, libtorch also rounds the square within a cube.
  return !common || (node.op == kCube && common->dtype != at::kFloat)
             ? std::nullopt
             : std::optional(common->dtype);
}

// Whether the node compares a row of integers with a column of them, and float32 holds them all.
bool PointwiseChain::has_small_integers(const PointwiseNode& node,
                                        const ElementLayout& result) const {
  if (!node.op || !kernels::gives_booleans(*node.op) || result.sizes.empty() ||
      result.sizes.back() < kLeastReducedWidth) {
    return false;
  }
  return std::ranges::all_of(node.operands, [&](const PointwiseNode::Operand& operand) {
    if (!operand.value.defined()) {
      return false;
    }
    const at::Tensor& tensor = values_[operand.value.index];
    return tensor.numel() < c10::multiply_integers(result.sizes) &&
           tensor.to(at::kFloat).abs_().max().item<float>() < 0x1p24F;
  });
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
    described.dtype = tensor.scalar_type();
    if (described.dtype == at::kLong) {
      described.converted = tensor.to(at::kFloat);
    }
    program_.push_back({.source = strided_array(
                            described.converted.defined() ? described.converted : tensor, layout_),
                        .format = float_format(described.dtype)});
  } else {
    program_.push_back({operand.constant});
  }
  described_.push_back(described);
  return program_.size() - 1;
}

// Takes over an operand's tensor if nothing reads that afterwards.
at::Tensor PointwiseChain::tensor_for(std::size_t result, const ValueSet& dead) {
  const at::ScalarType dtype = described_[result].dtype;
  if (const std::optional<at::DimVector>& sizes = described_[result].reduced_sizes) {
    return at::empty(*sizes, dtype);
  }
  for (const ChainValue& operand : described_) {
    if (!operand.value.defined() || operand.is_result || operand.dtype != dtype ||
        operand.last_reader > result || !dead.contains(operand.value)) {
      continue;
    }
    at::Tensor& tensor = values_[operand.value.index];
    if (is_exclusive_dense(tensor) && is_same_layout(element_layout(tensor), layout_)) {
      return std::exchange(tensor, at::Tensor());
    }
  }
  return at::empty_strided(layout_.sizes, layout_.strides, dtype);
}

void PointwiseChain::run(const ValueSet& dead) {
  for (std::size_t i = 0; i < described_.size(); ++i) {
    const ChainValue& result = described_[i];
    if (!result.is_result || dead.contains(result.value)) {
      continue;
    }
    const at::Tensor& tensor = values_[result.value.index] = tensor_for(i, dead);
    if (result.dtype == at::kBool) {
      program_[i].booleans = tensor.data_ptr<bool>();
    } else {
      program_[i].floats = tensor.data_ptr();
    }
  }
  kernels::parallel_pointwise(intra_op_threads(), program_, c10::multiply_integers(layout_.sizes));
  for (const GraphValue value : dead) {
    values_[value.index].reset();
  }
}

}  // namespace millrace::internal
