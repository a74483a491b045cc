// millrace::rotary (docs/model-folder.md), in libtorch's operators and on Millrace's kernel.
#include "millrace/model/kernels/rotary.h"

#include <ATen/ExpandUtils.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/stack.h>
#include <torch/library.h>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

at::Tensor turned_pairs(const at::Tensor& x, bool interleaved) {
  const int64_t half = x.size(-1) / 2;
  const int64_t dim = interleaved ? -1 : -2;
  const at::Tensor pairs = interleaved ? x.unflatten(-1, {half, 2}) : x.unflatten(-1, {2, half});
  return at::stack({pairs.select(dim, 1).neg(), pairs.select(dim, 0)}, dim).flatten(-2);
}

at::Tensor composite_rotary(const at::Tensor& x, const at::Tensor& cos, const at::Tensor& sin,
                            bool interleaved, bool transposed) {
  return transposed ? x.mul(cos).sub(turned_pairs(x.mul(sin), interleaved))
                    : x.mul(cos).add(turned_pairs(x, interleaved).mul(sin));
}

bool accepts_rotary(const KernelCall& call) {
  const at::Tensor& x = call.tensor(0);
  const auto fits = [&x](const at::Tensor& table) {
    return is_cpu_array(table) && table.dtype() == x.dtype() &&
           at::is_expandable_to(table.sizes(), x.sizes());
  };
  return is_cpu_float_or_half(x) && x.dim() == 4 && x.size(3) % 2 == 0 && fits(call.tensor(1)) &&
         fits(call.tensor(2));
}

// The result keeps the input's order of heads and positions in memory.
Tensors cpu_rotary(const KernelCall& call) {
  const at::Tensor& given = call.tensor(0);
  const int64_t outer = given.stride(2) > given.stride(1) ? 2 : 1;
  Tensors operands;
  for (std::size_t i = 0; i < 3; ++i) {
    const at::Tensor operand = i == 0 ? given : call.tensor(i).to(at::kFloat);
    const at::Tensor view = operand.expand(given.sizes()).transpose(1, outer);
    operands.push_back(view.stride(3) == 1 ? view : view.contiguous());
  }
  const at::Tensor out = at::empty(operands[0].sizes(), given.scalar_type());
  const kernels::Rotary rotary{{out.size(0), out.size(1), out.size(2), out.size(3)},
                               heads_of<const void>(operands[0]),
                               heads_of<const float>(operands[1]),
                               heads_of<const float>(operands[2]),
                               heads_of<void>(out),
                               call.arguments[3].toBool(),
                               call.arguments[4].toBool(),
                               float_format(given.scalar_type())};
  const kernels::Work work{out.size(0) * out.size(1),
                           kernels::kElementFlops * static_cast<double>(out.stride(1))};
  kernels::for_ranges(intra_op_threads(), work,
                      [&](kernels::WorkRange range) { kernels::rotate_pairs(rotary, range); });
  return {out.transpose(1, outer)};
}

const CpuKernel kCpuRotary("millrace::rotary", &accepts_rotary, &cpu_rotary);

}  // namespace

TORCH_LIBRARY_FRAGMENT(millrace, library) {
  library.def(
      "rotary(Tensor input, Tensor cos, Tensor sin, bool interleaved, bool transposed) -> Tensor");
}

TORCH_LIBRARY_IMPL(millrace, CompositeExplicitAutograd, library) {
  library.impl("rotary", &composite_rotary);
}

}  // namespace millrace::internal
