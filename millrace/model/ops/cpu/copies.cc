// Copies that libtorch makes an element at a time: those that transpose, and those of indexed rows.
#include <ATen/InferSize.h>
#include <ATen/TensorUtils.h>
#include <ATen/ops/empty.h>

#include <algorithm>
#include <functional>
#include <optional>
#include <vector>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/kernels/matmul.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

struct CopiedDimension {
  int64_t size;
  int64_t from_stride;
  int64_t to_stride;
};

// A copy into a contiguous tensor, as matrices that are transposed.
struct Transposition {
  CopiedDimension rows;     // contiguous in the result
  CopiedDimension columns;  // contiguous in the source
  std::vector<CopiedDimension> others;
};

std::optional<Transposition> transposition_of(const at::Tensor& tensor) {
  constexpr int64_t kLeastElements = 1 << 12;
  constexpr int64_t kLeastSize = 8;
  if (!is_cpu_float(tensor) || tensor.numel() < kLeastElements || tensor.is_contiguous()) {
    return std::nullopt;
  }
  std::vector<CopiedDimension> dims;  // the innermost first, merged where both sides allow it
  for (int64_t d = tensor.dim() - 1, to_stride = 1; d >= 0; to_stride *= tensor.size(d--)) {
    if (!dims.empty() && dims.back().size * dims.back().from_stride == tensor.stride(d)) {
      dims.back().size *= tensor.size(d);
    } else if (tensor.size(d) > 1) {
      dims.push_back({tensor.size(d), tensor.stride(d), to_stride});
    }
  }
  const auto columns = std::ranges::find(dims, 1, &CopiedDimension::from_stride);
  if (columns == dims.end() || columns == dims.begin() ||
      std::min(columns->size, dims.front().size) < kLeastSize) {
    return std::nullopt;
  }
  Transposition found{dims.front(), *columns, {dims.begin() + 1, columns}};
  found.others.insert(found.others.end(), columns + 1, dims.end());
  return found;
}

Tensors cpu_transposing_copy(const KernelCall& call) {
  constexpr int64_t kRowsAtOnce = 64;
  const at::Tensor& source = call.tensor(0);
  const Transposition copy = transposition_of(source).value_or(Transposition());
  at::Tensor result = at::empty(source.sizes(), at::kFloat);
  const float* const first = source.const_data_ptr<float>();
  float* const target = result.data_ptr<float>();
  const int64_t strips = (copy.rows.size + kRowsAtOnce - 1) / kRowsAtOnce;
  const int64_t items = source.numel() / (copy.rows.size * copy.columns.size) * strips;
  parallel_ranges(items, source.numel() / items, [&](int64_t item, int64_t end) {
    for (; item < end; ++item) {
      const int64_t row = item % strips * kRowsAtOnce;
      const float* from = first + row * copy.rows.from_stride;
      float* to = target + row;
      int64_t rest = item / strips;
      for (const CopiedDimension& dim : copy.others) {
        from += rest % dim.size * dim.from_stride;
        to += rest % dim.size * dim.to_stride;
        rest /= dim.size;
      }
      kernels::copy_into_rows({from, 1, copy.rows.from_stride}, copy.columns.size,
                              std::min(kRowsAtOnce, copy.rows.size - row), to,
                              copy.columns.to_stride);
    }
  });
  return {std::move(result)};
}

bool accepts_contiguous_copy(const KernelCall& call) {
  return !call.arguments[1].isNone() &&
         call.arguments[1].toMemoryFormat() == at::MemoryFormat::Contiguous &&
         transposition_of(call.tensor(0));
}

std::vector<int64_t> reshaped_sizes(const KernelCall& call) {
  return at::infer_size(call.arguments[1].toIntVector(), call.tensor(0).numel());
}

bool accepts_copying_reshape(const KernelCall& call) {
  const at::Tensor& self = call.tensor(0);
  return transposition_of(self) &&
         !at::detail::computeStride(self.sizes(), self.strides(), reshaped_sizes(call));
}

Tensors cpu_copying_reshape(const KernelCall& call) {
  return {cpu_transposing_copy(call).front().view(reshaped_sizes(call))};
}

// The indices of aten::index_put, if they are one vector that names whole rows of the target.
at::IntArrayRef written_rows(const KernelCall& call) {
  const at::Tensor& self = call.tensor(0);
  const at::Tensor& values = call.tensor(2);
  const c10::ArrayRef<c10::IValue> indices = call.arguments[1].toListRef();
  const at::Tensor index = indices.size() == 1 ? tensor_or_undefined(indices[0]) : at::Tensor();
  if (!is_cpu_float(self) || self.dim() < 2 || !self.is_contiguous() ||
      !is_cpu_float(values, self.dim()) || !values.is_contiguous() ||
      values.sizes().slice(1) != self.sizes().slice(1) || !index.defined() || !index.is_cpu() ||
      index.scalar_type() != at::kLong || !index.sizes().equals({values.size(0)}) ||
      !index.is_contiguous()) {
    return {};
  }
  const at::IntArrayRef rows(index.const_data_ptr<int64_t>(),
                             static_cast<std::size_t>(index.numel()));
  const auto is_valid = [count = self.size(0)](int64_t row) { return row >= 0 && row < count; };
  return std::ranges::all_of(rows, is_valid) ? rows : at::IntArrayRef();
}

// A thread owns a range of the target's rows, so repeated indices are taken in their order.
Tensors cpu_put_rows(const KernelCall& call) {
  const at::IntArrayRef rows = written_rows(call);
  at::Tensor result = is_exclusive(call.tensor(0)) ? call.tensor(0) : call.tensor(0).clone();
  const bool adds = call.arguments[3].toBool();
  const int64_t width = result.numel() / result.size(0);
  const float* const values = call.tensor(2).const_data_ptr<float>();
  float* const target = result.data_ptr<float>();
  const int64_t elements = call.tensor(2).numel() / result.size(0) + 1;
  parallel_ranges(result.size(0), elements, [&](int64_t begin, int64_t end) {
    const float* from = values;
    for (const int64_t row : rows) {
      if (float* to = target + row * width; row >= begin && row < end) {
        adds ? std::transform(to, to + width, from, to, std::plus()) : std::copy_n(from, width, to);
      }
      from += width;
    }
  });
  return {std::move(result)};
}

const CpuKernel kCpuContiguous("aten::contiguous", &accepts_contiguous_copy, &cpu_transposing_copy);
const CpuKernel kCpuClone("aten::clone", &accepts_contiguous_copy, &cpu_transposing_copy);
const CpuKernel kCpuReshape("aten::reshape", &accepts_copying_reshape, &cpu_copying_reshape);
const CpuKernel kCpuPutRows(
    "aten::index_put", [](const KernelCall& call) { return !written_rows(call).empty(); },
    &cpu_put_rows);

}  // namespace
}  // namespace millrace::internal
