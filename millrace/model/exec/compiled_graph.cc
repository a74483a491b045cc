#include "millrace/model/exec/compiled_graph.h"

#include <ATen/record_function.h>
#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <new>
#include <optional>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/model/compact_tensor.h"
#include "millrace/model/exec/pointwise_chain.h"
#include "millrace/model/exec/product_epilogue.h"
#include "millrace/model/exec/zero_rows.h"
#include "millrace/model/internal/native.h"
#include "millrace/model/ir/arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/model.h"
#include "millrace/model/ops/cpu/widening.h"
#include "millrace/model/unwritten_sums.h"
#include "millrace/model/weight_casts.h"

namespace millrace {
namespace {

// Tries to make an operator's first argument its result, without a new tensor.
using OperatorShortcut = bool (*)(torch::jit::Stack& arguments);

bool has_that_shape(torch::jit::Stack& arguments) {
  const at::Tensor& self = arguments[0].toTensor();
  const c10::ArrayRef<c10::IValue> shape = arguments[1].toListRef();
  return self.defined() &&
         std::equal(shape.begin(), shape.end(), self.sizes().begin(), self.sizes().end(),
                    [](const c10::IValue& wanted, int64_t size) { return wanted.toInt() == size; });
}

bool is_contiguous_already(torch::jit::Stack& arguments) {
  const at::Tensor& self = arguments[0].toTensor();
  return self.defined() && arguments[1].toMemoryFormat() == at::MemoryFormat::Contiguous &&
         self.is_contiguous();
}

// Whether an operator may write its result into `self`. Type promotion may change the dtype of
// integers and of tensors without dimensions.
bool can_hold_result(const at::Tensor& self) {
  return is_exclusive_dense(self) && self.is_floating_point() && self.dim() > 0;
}

bool scale_in_place(torch::jit::Stack& arguments) {
  const at::Tensor& self = arguments[0].toTensor();
  if (!can_hold_result(self) || arguments[1].isComplexDouble()) {
    return false;
  }
  self.mul_(arguments[1].toScalar());
  return true;
}

bool add_in_place(torch::jit::Stack& arguments) {
  const at::Tensor& self = arguments[0].toTensor();
  const at::Tensor& other = arguments[1].toTensor();
  if (!self.defined() || !other.defined() || !self.is_same_size(other) ||
      self.scalar_type() != other.scalar_type()) {
    return false;
  }
  if (!can_hold_result(self)) {
    if (!can_hold_result(other) || self.strides() != other.strides() ||
        !arguments[2].toScalar().equal(1)) {
      return false;
    }
    arguments[0].swap(arguments[1]);
  }
  arguments[0].toTensor().add_(arguments[1].toTensor(), arguments[2].toScalar());
  return true;
}

// Reuses the cached result of aten::_to_copy of a weight to 16 bits, as autocast calls it.
bool share_weight_cast(torch::jit::Stack& arguments) {
  const at::Tensor& self = arguments[0].toTensor();
  if (!self.defined() || arguments[1].isNone() || !arguments.back().isNone() ||
      !internal::is_16_bit_float(arguments[1].toScalarType())) {
    return false;
  }
  at::Tensor shared = shared_weight_cast(self, arguments[1].toScalarType());
  if (!shared.defined()) {
    return false;
  }
  arguments[0] = std::move(shared);
  return true;
}

OperatorShortcut find_shortcut(const std::string& op) {
  static const std::map<std::string, OperatorShortcut> shortcuts = {
      {"aten::view", &has_that_shape},
      {"aten::reshape", &has_that_shape},
      {"aten::contiguous", &is_contiguous_already},
      {"aten::_to_copy", &share_weight_cast},
      {"aten::mul.Scalar", &scale_in_place},
      {"aten::add.Tensor", &add_in_place}};
  const auto found = shortcuts.find(op);
  return found == shortcuts.end() ? nullptr : found->second;
}

bool is_device_type(const c10::TypePtr& type) {
  return type->kind() == c10::TypeKind::OptionalType ? is_device_type(type->containedType(0))
                                                     : type->kind() == c10::TypeKind::DeviceObjType;
}

void store_results(torch::jit::Stack& results, const GraphValues& outputs, Tensors& values) {
  std::size_t count = 0;
  const auto store = [&](at::Tensor tensor) {
    if (count < outputs.size() && outputs[count].defined()) {
      values[outputs[count].index] = std::move(tensor);
    }
    ++count;
  };
  for (c10::IValue& result : results) {
    if (result.isList()) {
      for (const c10::IValue& item : result.toListRef()) {
        store(item.toTensor());
      }
    } else {
      store(result.isTensor() ? std::move(result).toTensor() : at::Tensor());
    }
  }
  TORCH_CHECK(count == outputs.size(), "it returned ", count, " tensors, and the graph expects ",
              outputs.size());
}

// How an operator that writes its first argument meets an unwritten sum (unwritten_sums.h).
enum class FirstTerm {
  kNotAdded,  // it writes none, or its kernel sees to that
  kAfterZeros,
  kByBeta,
};

FirstTerm first_term_of(const std::string& op, const std::vector<c10::Argument>& arguments) {
  const c10::AliasInfo* alias = arguments.empty() ? nullptr : arguments.front().alias_info();
  if (alias == nullptr || !alias->isWrite() || op == "millrace::accumulate_groups_" ||
      op == "millrace::accumulate_convolution_" || op == "millrace::accumulate_") {
    return FirstTerm::kNotAdded;
  }
  return op == "aten::addmm_" ? FirstTerm::kByBeta : FirstTerm::kAfterZeros;
}

}  // namespace

struct CompiledGraph::Step {
  GraphOperator op;
  OperatorShortcut shortcut = nullptr;
  std::vector<internal::CompiledArgument> arguments{};
  GraphValues outputs{};  // no value where nothing reads it
  GraphValues last_reads{};
  std::vector<std::size_t> device_arguments{};  // a graph names the CPU there, or nothing
  std::optional<internal::PointwiseNode> pointwise{};
  std::optional<internal::FusedEpilogue> epilogue{};
  std::optional<internal::ProductArguments> product{};  // if it skips rows of zeros
  FirstTerm first_term = FirstTerm::kNotAdded;

  // Pushes the arguments, and gives up the values that no later step reads.
  void take_arguments(torch::jit::Stack& stack, Tensors& values, SymbolValues symbols) const {
    stack.reserve(arguments.size());
    for (const internal::CompiledArgument& argument : arguments) {
      stack.push_back(argument(values, symbols));
    }
    release(values);
  }

  void release(Tensors& values) const {
    for (const GraphValue value : last_reads) {
      values[value.index].reset();
    }
  }

  void prepare_sum(torch::jit::Stack& stack) const {
    if (first_term == FirstTerm::kNotAdded || !stack[0].isTensor() ||
        !UnwrittenSums::take(stack[0].toTensor())) {
      return;
    }
    if (first_term == FirstTerm::kByBeta) {
      stack[3] = 0;
    } else {
      stack[0].toTensor().zero_();
    }
  }

  // Replaces the arguments on the stack by the results.
  void call(torch::jit::Stack& stack, const LayerContext& context, const std::string& layer) const {
    prepare_sum(stack);
    Kernel kernel = op.kernel;
    if (const at::Device device = context.device(); !device.is_cpu()) {
      kernel = kernel != nullptr ? kernel : op.device_kernel;
      for (const std::size_t i : device_arguments) {
        stack[i] = device;
      }
    }
    const KernelCall own{context, layer, stack, outputs};
    // PyTorch's profiler then names Millrace's operators. Millrace's own looks inside them.
    at::RecordFunction record(at::RecordScope::USER_SCOPE);
    if (record.isActive() && kernel != nullptr) {
      record.before(op.schema().name());
    }
    if (kernel != nullptr || (op.cpu_kernel != nullptr &&
                              context.kernels != CpuKernels::kLibtorch && op.cpu_accepts(own))) {
      Tensors results = kernel != nullptr ? kernel(own) : op.run_cpu_kernel(own);
      stack.assign(std::make_move_iterator(results.begin()),
                   std::make_move_iterator(results.end()));
    } else if (shortcut != nullptr && shortcut(stack)) {
      stack.resize(1);
    } else if (!internal::run_widened(op, own)) {
      op.dispatch(stack);
    }
  }

  // Like call(). Returns false, and does nothing, unless it is a product with enough rows of zeros.
  bool call_on_nonzero_rows(torch::jit::Stack& stack, const LayerContext& context,
                            const std::string& layer) const {
    return product && context.product == nullptr &&
           internal::multiply_nonzero_rows(*product, stack, [&] { call(stack, context, layer); });
  }
};

CompiledGraph::CompiledGraph(const Graph& graph, ValueSet kept, std::string layer,
                             ZeroRows zero_rows)
    : outputs_(graph.outputs), layer_(std::move(layer)) {
  ValueSet live = std::move(kept);
  live.insert(outputs_.begin(), outputs_.end());
  std::map<int64_t, std::size_t> last_readers;  // by value: the node, or the number of nodes
  for (const GraphValue value : live) {
    last_readers[value.index] = graph.nodes.size();
  }
  for (auto node = graph.nodes.rbegin(); node != graph.nodes.rend(); ++node) {
    Step step{find_graph_operator(node->op), find_shortcut(node->op)};
    const std::vector<c10::Argument>& expected = step.op.schema().arguments();
    step.arguments = internal::compile_arguments(*node, step.op.schema());
    for (std::size_t i = 0; i < expected.size(); ++i) {
      if (is_device_type(expected[i].type())) {
        step.device_arguments.push_back(i);
      }
    }
    step.pointwise = internal::pointwise_node(*node).or_else(
        [&node] { return internal::row_reduction_node(*node); });
    if (zero_rows == ZeroRows::kSkipped) {
      step.product = internal::product_arguments(*node);
    }
    step.first_term = first_term_of(node->op, expected);
    const auto place = static_cast<std::size_t>(graph.nodes.rend() - node) - 1;
    step.epilogue = internal::FusedEpilogue::find(graph, place, last_readers);
    for (const GraphValue output : node->outputs) {
      step.outputs.push_back(live.contains(output) ? output : GraphValue());
    }
    for (const GraphValue read : reads_of(*node)) {
      if (live.insert(read).second) {
        step.last_reads.push_back(read);
        last_readers[read.index] = place;
      }
    }
    steps_.push_back(std::move(step));
  }
  std::reverse(steps_.begin(), steps_.end());
}

CompiledGraph::~CompiledGraph() = default;

void CompiledGraph::fail(const Step& step, const std::string& reason) const {
  const bool memory = reason.find("allocate memory") != std::string::npos ||
                      reason.find("out of memory") != std::string::npos;
  throw Error(memory ? ErrorCode::kOutOfMemory : ErrorCode::kInvalidArgument,
              fmt::format("{}{} failed: {}{}",
                          layer_.empty() ? "" : fmt::format("layer {}: ", in_quotes(layer_)),
                          step.op.schema().name(), reason,
                          memory ? "; use a smaller batch or more microbatches" : ""));
}

void CompiledGraph::reject_on_device(const Step& step, at::Device device,
                                     const std::string& reason) const {
  // After its first sentence, libtorch lists all backends that have the operator.
  throw Error(ErrorCode::kUnsupported,
              fmt::format("layer {}: {} does not run on {} ({}); replace that operator in the "
                          "model, or set device = \"cpu\"",
                          in_quotes(layer_), step.op.schema().name(), device.str(),
                          reason.substr(0, reason.find(". "))))
      .at_key("train.device");
}

// Runs as many steps from `first` on as form a pointwise chain, and returns their number. A single
// exact operation gains nothing from a chain.
std::size_t CompiledGraph::run_chain(std::size_t first, Tensors& values,
                                     SymbolValues symbols) const {
  const auto is_pointwise = [this](std::size_t s) {
    return s < steps_.size() && steps_[s].pointwise.has_value();
  };
  if (!is_pointwise(first)) {
    return 0;
  }
  const std::size_t shortest = steps_[first].pointwise->is_exact() ? 2 : 1;
  if (!is_pointwise(first + shortest - 1)) {
    return 0;
  }
  internal::PointwiseChain chain(values, symbols);
  ValueSet dead;
  std::size_t end = first;
  for (; is_pointwise(end) && chain.append(*steps_[end].pointwise, steps_[end].arguments); ++end) {
    const Step& step = steps_[end];
    dead.insert(step.last_reads.begin(), step.last_reads.end());
    if (!step.outputs.front().defined()) {
      dead.insert(step.pointwise->output);
    }
  }
  if (end - first < shortest) {
    return 0;
  }
  // The profiler tells layers apart by their operators, and counts the memory of the results.
  at::RecordFunction record(at::RecordScope::FUNCTION);
  std::vector<c10::IValue> operands;
  if (record.isActive()) {
    for (std::size_t s = first; s < end; ++s) {
      operands.emplace_back(steps_[s].op.schema().name());
      for (const GraphValue read : steps_[s].last_reads) {
        operands.emplace_back(values[read.index]);
      }
    }
    record.before("millrace::pointwise", &operands);
    operands.clear();  // so that the chain may overwrite them
  }
  chain.run(dead);
  for (std::size_t s = first; record.isActive() && s < end; ++s) {
    operands.emplace_back(values[steps_[s].pointwise->output.index]);
  }
  record.setOutputs(std::move(operands));
  return end - first;
}

// Runs the product at `first`, whose arguments are on the stack, with its epilogue. Returns the
// number of steps, or 0 if it cannot.
std::size_t CompiledGraph::run_with_epilogue(std::size_t first, torch::jit::Stack& stack,
                                             Tensors& values, SymbolValues symbols,
                                             const LayerContext& context) const {
  const Step& product = steps_[first];
  KernelCall own{context, layer_, stack, product.outputs};
  if (!product.epilogue || !runs_own_kernels(context) || !product.op.cpu_accepts(own)) {
    return 0;
  }
  const std::size_t last_reshape = first + product.epilogue->num_reshapes();
  const std::size_t left = stack.size() == 2 ? 0 : 1;  // after aten::addmm's addend
  const auto run = product.epilogue->start(
      {own.tensor(left).size(0), own.tensor(left + 1).size(1)},
      last_reshape == first ? c10::IValue() : steps_[last_reshape].arguments[1](values, symbols),
      values);
  if (!run) {
    return 0;
  }
  own.epilogue = &run->epilogue;
  values[product.outputs.front().index] = product.op.run_cpu_kernel(own).front();
  for (std::size_t s = first + 1; s <= last_reshape; ++s) {
    stack.clear();
    steps_[s].take_arguments(stack, values, symbols);
    steps_[s].call(stack, context, layer_);
    store_results(stack, steps_[s].outputs, values);
  }
  product.epilogue->finish(*run, values);
  steps_[last_reshape + 1].release(values);
  return last_reshape + 2 - first;
}

Tensors CompiledGraph::run(Tensors& values, SymbolValues symbols,
                           const LayerContext& context) const {
  const internal::NativeGuard guard;
  torch::jit::Stack stack;
  const bool fuses = runs_own_kernels(context);
  for (std::size_t s = 0; s < steps_.size(); ++s) {
    const Step& step = steps_[s];
    try {
      if (const std::size_t fused = fuses ? run_chain(s, values, symbols) : 0; fused > 0) {
        s += fused - 1;
        continue;
      }
      step.take_arguments(stack, values, symbols);
      if (step.call_on_nonzero_rows(stack, context, layer_)) {
        store_results(stack, step.outputs, values);
      } else if (const std::size_t fused = run_with_epilogue(s, stack, values, symbols, context)) {
        s += fused - 1;
      } else {
        step.call(stack, context, layer_);
        store_results(stack, step.outputs, values);
      }
    } catch (const c10::NotImplementedError& error) {
      if (!context.device().is_cpu()) {
        reject_on_device(step, context.device(), error.msg());
      }
      fail(step, error.msg());
    } catch (const c10::Error& error) {
      fail(step, error.msg());
    } catch (const Error&) {
      throw;
    } catch (const std::bad_alloc&) {
      throw;
    } catch (const std::exception& error) {  // a size out of range, or an operator in Python
      fail(step, error.what());
    }
    stack.clear();
  }
  Tensors outputs;
  outputs.reserve(outputs_.size());
  for (const GraphValue value : outputs_) {
    outputs.push_back(value.defined() ? values[value.index] : at::Tensor());
  }
  return outputs;
}

}  // namespace millrace
