// The operators that a graph's nodes can name: those of libtorch's dispatcher, and internal ones.
//
// Internal operators are Millrace's own kernels and collectives. They may use the LayerContext and
// trust their arguments. The dispatcher does not know them, so a model folder cannot call them.
//
// Collectives over the tensor-parallel group (LayerPeers):
//   millrace::all_reduce(Tensor self) -> Tensor           the sum
//   millrace::all_gather(Tensor self, int dim) -> Tensor  joined along `dim`, in any sizes
#pragma once

#include <ATen/core/function_schema.h>
#include <ATen/core/stack.h>

#include <memory>
#include <string>

#include "millrace/model/ir/graph.h"
#include "millrace/model/layer.h"

namespace c10 {
class OperatorHandle;
}

namespace millrace {

namespace kernels {
struct ProductEpilogue;
}

// One call of an internal operator.
struct KernelCall {
  const LayerContext& context;
  const std::string& layer;  // for errors
  torch::jit::Stack& arguments;
  const GraphValues& outputs;
  // Only for aten::convolution_backward: the weight gradient is added to this contiguous tensor.
  // It is not returned, since the profiler counts results as new memory.
  const at::Tensor* weight_sum = nullptr;
  // Only for the CpuKernel of aten::mm and aten::addmm. A null `result` stands for the product.
  const kernels::ProductEpilogue* epilogue = nullptr;

  const at::Tensor& tensor(std::size_t i) const { return arguments[i].toTensor(); }
  int64_t integer(std::size_t i) const { return arguments[i].toInt(); }
  // An output that nothing reads may be returned undefined.
  bool needs_output(std::size_t i) const { return outputs[i].defined(); }
  LayerPeers& peers() const;
};
using Kernel = Tensors (*)(const KernelCall& call);

// Defines an internal operator. For objects at namespace scope; `schema` is a literal in PyTorch's
// notation.
struct InternalOperator {
  InternalOperator(const char* schema, Kernel kernel);
};

// Replaces an operator of the dispatcher, such as "aten::mm", in passes on a device. For objects at
// namespace scope.
struct DeviceKernel {
  DeviceKernel(const char* name, Kernel kernel);
};

// Replaces an operator of the dispatcher on the CPU, for the calls that it accepts, unless the
// context asks for libtorch's kernels. Wrong arguments are left to libtorch, which reports them.
using KernelPredicate = bool (*)(const KernelCall& call);
struct CpuKernel {
  CpuKernel(const char* name, KernelPredicate accepts, Kernel kernel);
};

// The debug handle of the at::RecordFunction that announces a call of a CpuKernel.
inline constexpr int64_t kCpuKernelDebugHandle = 1;

// Either `kernel` and its schema are set, or `handle`.
struct GraphOperator {
  Kernel kernel = nullptr;
  std::shared_ptr<const c10::FunctionSchema> kernel_schema{};
  std::shared_ptr<const c10::OperatorHandle> handle{};
  Kernel device_kernel = nullptr;  // see DeviceKernel
  Kernel cpu_kernel = nullptr;     // see CpuKernel
  KernelPredicate cpu_accepts = nullptr;

  const c10::FunctionSchema& schema() const;
  bool is_random() const;  // draws from PyTorch's generator
  // Calls `cpu_kernel`. Profilers see it as they see a call through the dispatcher.
  Tensors run_cpu_kernel(const KernelCall& call) const;
  // Replaces the arguments on the stack by the results. Only for `handle`.
  void dispatch(torch::jit::Stack& stack) const;
};

// Looks up a name such as "aten::add.Tensor". Throws Error(kBadFile) if there is none. Thread-safe.
GraphOperator find_graph_operator(const std::string& name);

// Whether the tensor may be overwritten: it is contiguous, and nothing else refers to its memory. A
// graph gives up a value before the last operator that reads it.
bool is_exclusive(const at::Tensor& tensor);
// Like is_exclusive(), for any dense layout.
bool is_exclusive_dense(const at::Tensor& tensor);

// Whether Millrace's own CPU kernels run, which also fuse consecutive pointwise nodes.
inline bool runs_own_kernels(const LayerContext& context) {
  return context.device().is_cpu() && context.kernels != CpuKernels::kLibtorch;
}

}  // namespace millrace
