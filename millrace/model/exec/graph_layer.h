// GraphLayer: the class of builtin and converted layers. It runs the operator graphs of its
// definition. Any other Layer is opaque to passes.
//
// A transform (model/transforms) copies definition(), replaces `graphs` and what else it changes,
// and makes a new layer.
//
// - A definition has three graphs: forward, input gradient and weight gradient. When the layer
// first
//   runs on a target, that target's passes (model/passes/passes.def) rewrite them, and they are
//   compiled. A microbatch's forward and backward must therefore agree on device and kernels.
// - Nodes call libtorch's dispatcher or internal operators (model/ir/operator_table.h): collectives
//   and Millrace's own kernels. A model folder cannot call internal operators.
// - The executor frees each value at its last use, and adds weight gradients into their sums.
// - A CpuKernel (model/ops/cpu) replaces an operator of libtorch for the arguments that it accepts,
//   in builtin and converted layers alike. The choice depends on arguments, plan and processor,
//   never on a measurement of the run, so a resumed run makes the same one.
// - Passes may add variants of the graphs. The forward pass chooses one, and a tag among the saved
//   tensors tells the backward pass. The chunked loss is chosen by size, if StageExecutor allows it
//   through LayerContext::backward_follows; the profiler and the references never do. Packed rows
//   are chosen if some are dead, but not under tensor parallelism or on a device.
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

namespace internal {
enum class Target;
}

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
  // Whether a device skips dead rows too. It is equal for a model's layers, because the zeros that
  // one leaves in those rows could become NaN in a later one that computes them.
  bool packs_on_devices = false;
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

  // Runs both halves of a converted layer's backward pass at once, with the same results.
  // Calls `added` with the index of each of its own parameters, from the last to the
  // first, as soon as that sum is complete. `added` may be empty.
  Tensors backward_interleaved(const LayerContext& context, Tensors& saved, const Tensors& weights,
                               at::TensorList grads, const Tensors& sums,
                               const std::function<void(std::size_t)>& added) const;

  // Returns both results of each millrace::live_rows and millrace::equal_rows of a converted layer.
  // `batch` has the inputs that do not come from the previous layer.
  Tensors live_rows(at::TensorList batch) const;

 private:
  class Program;
  using ProgramKey = std::pair<std::size_t, internal::Target>;  // with the number of inputs
  const Program& program_for(const LayerContext& context, std::size_t num_inputs) const;
  bool takes_any_inputs() const { return definition_.num_inputs == LayerDefinition::kAnyInputs; }

  LayerDefinition definition_;
  mutable std::mutex mutex_;
  mutable std::map<ProgramKey, std::unique_ptr<const Program>> programs_;
  mutable std::atomic<const Program*> latest_ = nullptr;  // spares the lock
};

LayerPtr make_graph_layer(LayerDefinition definition);

// LayerDefinition::graphs of a layer whose graphs exist already. Its copies share them.
inline auto fixed_graphs(LayerGraphs graphs) {
  return [all = std::make_shared<LayerGraphs>(std::move(graphs))](std::size_t) { return *all; };
}

}  // namespace millrace
