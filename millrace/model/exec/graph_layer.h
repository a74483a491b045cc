// GraphLayer: the class of builtin and converted layers. It runs the operator graphs of its
// definition. Any other Layer is opaque to passes.
//
// A pass copies definition(), replaces `graphs` and what else it changes, and makes a new layer.
//
// - A definition has three graphs: forward, input gradient and weight gradient. They are compiled
//   at the first pass.
// - Nodes call libtorch's dispatcher or internal operators (model/ir/operator_table.h):
//   collectives and Millrace's own kernels. A model folder cannot call internal operators.
// - The executor frees each value at its last use, and adds weight gradients into their sums in
//   place (model/passes/accumulation.h).
// - A CpuKernel (model/ops/cpu) replaces an operator of libtorch for the arguments that it accepts,
// in
//   builtin and converted layers alike. The choice depends on arguments, plan and processor, never
//   on a measurement of the run, so a resumed run makes the same one.
// - With these kernels a layer runs a second program. It fuses cross-entropy, recomputes cheap
//   values instead of saving them (rematerialization.h) and omits redundant copies
//   (layout_copies.h). All passes of a microbatch must therefore agree on device and kernels.
// - A layer that ends in a vocabulary projection and its loss has a third program
//   (model/passes/chunked_loss), whose forward pass computes the projection's gradients.
//   StageExecutor allows it through LayerContext::backward_follows, the forward pass chooses it by
//   size, and a tag among the saved tensors tells the backward pass. The profiler and the
//   references never use it.
// - A layer with dead rows is stored in its packed form, from which model/passes/packed_rows
// derives
//   the form on all rows. The forward pass finds the live rows, chooses between the two, and leaves
//   a tag likewise. Tensor parallelism and devices see only the second form.
// - model/passes/frozen_weights gives products and embeddings their frozen matrices in 16, 8 or 4
//   bits, and kernels/compact decodes them while packing. A quantized matrix is a cached copy of a
//   mapped tensor, with an opaque dtype.
// - Converted layers keep images channels-last within a stage (model/passes/channels_last), unless
//   an operator depends on its traced strides. model/passes/image_fusion joins each norm with its
//   residual and activation.
// - model/passes/product_sums folds additions into products. It runs after every pass that looks
// for
//   `aten::mm`.
// - On a device, further passes rewrite the graphs for libtorch's fused kernels.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/ir/graph.h"
#include "millrace/model/layer.h"

namespace millrace {

// Output row i of an image reads `size` input rows, starting at i x stride - padding.
struct RowWindow {
  int64_t size = 1;
  int64_t stride = 1;
  int64_t padding = 0;
};

// Members without a comment are what the Layer method of that name returns or does. The functions
// own what they capture, so a copy may outlive the layer.
struct LayerDefinition {
  static constexpr std::size_t kAnyInputs = 0;  // only for layers without weights

  std::string name{};
  const char* kind = "";
  std::size_t num_inputs = 1;
  std::vector<ParameterSpec> parameters{};
  std::vector<BorrowedParameter> borrowed{};
  std::vector<BufferSpec> buffers{};
  std::vector<BufferSpec> accumulators{};
  bool prefixes_tensor_names = true;  // with the layer's name
  bool mixes_samples = false;
  bool joins_kept = false;
  std::set<std::size_t> host_inputs{};  // for reads_on_host()
  std::function<TensorSpecs(const Layer& layer, const TensorSpecs& inputs)> outputs{};
  // Called at the first pass. Its graphs take inputs of every shape that `outputs` accepts.
  std::function<LayerGraphs(std::size_t num_inputs)> graphs{};
  // These may be empty.
  std::function<double(const TensorSpecs& inputs)> flops{};
  std::function<void(at::TensorList accumulators, at::TensorList buffers)> commit{};
  std::function<LayerPtr(int part, int parts)> split{};
  // Whether it may run on a range of the samples and, with a window, on a range of their rows.
  bool splits_samples = false;
  std::optional<RowWindow> row_window{};
};

class GraphLayer final : public MultiOutputLayer {
 public:
  explicit GraphLayer(LayerDefinition definition);
  ~GraphLayer() override;

  const LayerDefinition& definition() const { return definition_; }

  const char* kind() const override { return definition_.kind; }
  std::string tensor_name(const std::string& own) const override;
  TensorSpecs outputs(const TensorSpecs& inputs) const override;
  std::vector<ParameterSpec> parameters() const override { return definition_.parameters; }
  double forward_flops(const TensorSpecs& inputs) const override;
  std::vector<BorrowedParameter> borrowed() const override { return definition_.borrowed; }
  std::vector<BufferSpec> buffers() const override { return definition_.buffers; }
  std::vector<BufferSpec> accumulators() const override { return definition_.accumulators; }
  void commit(at::TensorList accumulators, at::TensorList buffers) const override;
  bool runs_on_devices() const override { return true; }
  bool reads_on_host(std::size_t input) const override {
    return definition_.host_inputs.contains(input);
  }
  bool mixes_samples() const override { return definition_.mixes_samples; }
  bool joins_kept() const override { return definition_.joins_kept; }
  LayerPtr split(int part, int parts) const override;

  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override;
  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override;
  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override;

  // Only of a converted layer, which may have many parameters: both halves at once, with the same
  // results. Calls `added` with the index of each of its own parameters, from the last to the
  // first, as soon as that sum is complete. It may be empty.
  Tensors backward_interleaved(const LayerContext& context, Tensors& saved, const Tensors& weights,
                               at::TensorList grads, const Tensors& sums,
                               const std::function<void(std::size_t)>& added) const;

  // Only of a converted layer: for each set of rows that it packs, which are live, as [samples,
  // positions]. `batch` has the inputs that do not come from the previous layer.
  Tensors live_rows(at::TensorList batch) const;

 private:
  class Program;
  enum class Target { kOwnKernels, kLibtorch, kDevice };
  using ProgramKey = std::pair<std::size_t, Target>;  // with the number of inputs
  const Program& program_for(const LayerContext& context, std::size_t num_inputs) const;
  bool takes_any_inputs() const { return definition_.num_inputs == LayerDefinition::kAnyInputs; }

  LayerDefinition definition_;
  mutable std::mutex mutex_;
  mutable std::map<ProgramKey, std::unique_ptr<const Program>> programs_;
  mutable std::atomic<const Program*> latest_ = nullptr;  // spares the lock
};

LayerPtr make_graph_layer(LayerDefinition definition);

}  // namespace millrace
