// Stage: some layers of a model compiled for one rank: flat parameters, forward and backward over a
// microbatch. Today a loop over layers; fusion and buffer planning can replace the loop without
// touching users.
//
// What enters and leaves is typed: a stage takes the tensors in inputs() and hands over those in
// outputs(), each made by one layer of the model and known by that layer's index. A skip edge is a
// tensor that stands among the inputs of a stage which is not the next one, or of several stages;
// each of these sends its own gradient straight to the producer, which sums them in the order of
// consumers.
//
// Weights, gradient sums, buffers, outputs and input gradients are on the stage's device. Inputs
// and output gradients may come from anywhere. Targets and predictions are on the host.
//
// Thread rule: one thread at a time; different Stage objects of one Model may run at once.
//
// - A Stage rewrites its layers, first for tensor parallelism and then for mixed precision
//   (model/transforms/autocast). The Model never changes, so references and checkpoints see whole
//   float32 layers.
// - A plan's `layer_splits` replace that choice (model/layer_splits). A layer that is split by
//   samples, rows or columns runs unchanged on its window of the input, and one that is split by
//   sequence runs the converter's graphs for that (model/transforms/tiled_layer). Only tiles of a
//   sequence cross a stage boundary.
// - Passes get each layer's weights and gradient sums from PassParameters. In the stages that
//   schedule/layerwise selects, ZeRO gathers and reduces there, unit by unit. A replica with an
//   empty microbatch therefore still walks through the pass (Stage::skip).
// - Code that loops over pointers on the CPU has a form in tensor operators beside it for devices:
//   optimizers, losses and internal operators. model/passes rewrites a layer's graphs for
//   fused kernels. model/internal/host_layer runs all other layers on host copies.
// - A wrapped autograd module has one copy per microbatch in flight. Its backward must use the
//   forward's weights, so policies that supply others are rejected.
// - Tokens stay int64. A sequence's loss is the mean over its positions, so samples have equal
//   weight. Accuracy counts positions. A converted model has its own loss, and multiplies its mean
//   by the step's samples.
// - Batch norm statistics are not versioned, and are averaged over replicas before evaluation and
//   checkpoints. Dropout saves no mask: its backward regenerates it from seed, step, layer and
//   position.
// - Initial weights from files are read-only mappings (model/mapped_tensor,
//   checkpoint/safetensors_index). `copy_initial` reads them in chunks and releases their pages;
//   other code that reads one calls `release_pages`. Frozen weights stay mapped. Nothing may write
//   into a mapped tensor.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/core/layer_split.h"
#include "millrace/model/model.h"
#include "millrace/model/pass_parameters.h"

namespace millrace {

// Where a parameter lies in its stage's flat buffer.
struct ParameterSlot {
  std::string layer;
  std::string parameter;  // "weight"
  std::vector<int64_t> shape;
  int64_t offset = 0;  // elements; each parameter starts at a multiple of 16 elements
  int64_t elements = 0;
  std::vector<StridedRange> in_whole = {};  // of a shard; see ranges_in_whole()
  std::string name = {};                    // in checkpoints: Layer::tensor_name() of its owner
  bool is_copy = false;                     // of a tied parameter whose owner is in another stage
  bool is_repeat = false;  // another rank of the tensor-parallel group supplies its values
  bool is_shard() const { return !in_whole.empty(); }
  // The original slots of a replica hold each element of the model once.
  bool is_original() const { return !is_copy && !is_repeat; }
  // Whether its layer is placed on other ranks.
  bool is_absent() const { return is_shard() && elements == 0; }
};

// A buffer of a layer (batch norm's running statistics), in the order of Stage::new_buffers().
struct BufferSlot {
  std::string layer;
  std::string buffer;  // "running_mean"
  std::string name;    // in checkpoints
};

// A tensor between stages.
struct Border {
  int producer = kModelInput;  // index of the layer that makes it
  TensorSpec spec;
  // Whether a gradient of it comes back. False where no layer at or before the producer has
  // parameters: then an undefined tensor stands for the gradient.
  bool needs_gradient = false;
  int output = 0;  // which of the producer's outputs, or of the model's inputs
};

// The gradient of one output, as one of its consumers made it.
struct BorderGradient {
  int border = 0;    // index into Stage::outputs()
  int consumer = 0;  // its stage
  at::Tensor tensor;
};

// A grant holds its bytes while it lives. The function returns null if it has too few.
using MemoryGrant = std::shared_ptr<const void>;
using ReserveMemory = std::function<MemoryGrant(int64_t bytes)>;

// What a microbatch leaves between its forward and its backward.
struct Stash {
  // Set before the forward: keep only every layer's inputs and run its forward again when its
  // backward comes. The caller then puts buffers that the repeated forward may write to into
  // `context` before the backward.
  bool keeps_inputs_only = false;
  LayerContext context;        // the forward's, without buffers
  std::vector<Tensors> saved;  // per layer
  Tensors loss_gradients;      // last stage only; per output of the last layer
  std::vector<Tensors> kept;   // per layer, between I and W
  // Set before a training forward that must not wait for its device. If the loss allows that, its
  // sum is left in `loss` (float64, on the device) and not added to LossSums::loss.
  bool defers_loss = false;
  at::Tensor loss = {};
  bool keeps_last_layer = false;  // exempts it from `keeps_inputs_only`
  // If set, it exempts each layer whose activations it grants. The results stay the same.
  ReserveMemory reserve{};
  std::vector<MemoryGrant> grants{};  // per layer
};

// Told, while a backward runs, that it has added all it will to elements [begin, end) of the flat
// gradient sums: one layer's, from the stage's last layer to its first. Of a converted model, one
// parameter's. Every kind of pass tells the same ranges in the same order.
using LayerDone = std::function<void(int64_t begin, int64_t end)>;

// The part of every layer that can be split which a stage has; by default all of it.
struct StagePart {
  int part = 0;
  int parts = 1;
  const Model* trained = nullptr;  // for shard_layers(); null: the stage's model
  LayerSplits splits{};            // if not empty, in place of shard_layers(); see layer_splits.h
};

class Stage {
 public:
  // Layers of the model by index, ascending; need not be consecutive. The model must outlive the
  // stage. A tied parameter has one place in the flat buffer: its owner's or, if the owner is in
  // another stage, a copy with its first user here. Gradients of its uses are added there, the last
  // use's first.
  //
  // With several `parts` its layers are those of shard_layers(), and passes need
  // LayerContext::peers. With a `precision` they are those of autocast_layer(). Both change the
  // specs of boundary tensors.
  Stage(const Model& model, std::vector<int> layers, StagePart part = {},
        at::Device device = at::kCPU, Precision precision = Precision::kFull);
  Stage(const Model& model, int first, int last);  // layers [first, last)

  // The same layers, part, store and kernels of a model with the same parameters and buffers.
  Stage with_model(const Model& model) const;

  // What forward takes, by producer: tensors of other stages, and the model's input (producer
  // kModelInput), which comes from the data, on whichever stage uses it.
  const std::vector<Border>& inputs() const { return inputs_; }
  // What forward returns, by producer: tensors that layers outside use and, on the stage that holds
  // the model's last layer, what that makes.
  const std::vector<Border>& outputs() const { return outputs_; }
  bool is_last() const { return is_last_; }  // holds the model's last layer: computes the loss
  bool takes_data() const;                   // the model's inputs are the first of inputs()
  bool takes_target() const { return is_last_ || has_local_loss_; }  // in training
  bool has_backward() const;  // false if no gradient reaches any of its layers
  // Puts the batch's tensors into their places among `inputs`, if the stage takes them.
  void set_data(const Batch& batch, Tensors& inputs) const;

  const Model& model() const { return *model_; }
  int num_layers() const { return static_cast<int>(layers_.size()); }
  const Layer& layer(int index) const;  // by place in this stage
  const ParameterStore& store() const { return store_; }
  const std::vector<ParameterSlot>& slots() const { return slots_; }
  int64_t flat_elements() const { return flat_elements_; }  // padding included (always zero)
  // First and one past the last element of a layer's own parameters, padding included.
  std::pair<int64_t, int64_t> flat_range(int index) const;
  // The last layer that is among [first, end) or borrows a parameter of one of them.
  int last_user(int first, int end) const;

  at::Tensor new_flat() const { return store_.zeros(flat_elements_); }
  void initialize(at::Tensor& flat,
                  uint64_t seed) const;  // initial values by (seed, layer, parameter)
  // The same for a `piece` of the flat buffer that starts at element `first`.
  void initialize(const at::Tensor& piece, int64_t first, uint64_t seed) const;
  WeightViews views(const at::Tensor& flat) const;
  // Of layers [first, end), given their part of the flat buffer.
  WeightViews views(const at::Tensor& flat, int first, int end) const;

  const std::vector<BufferSlot>& buffer_slots() const { return buffer_slots_; }
  Tensors new_buffers() const;  // initial values, one tensor a slot
  // Zeros, for LayerContext::accumulators; and the update of all buffers from what forwards added.
  Tensors new_accumulators() const;
  void commit(const Tensors& accumulators, const Tensors& buffers) const;

  // Runs the layers on one tensor an input. On the last stage `target` must be defined: ADDS the
  // loss to `sums` and, when training, leaves its gradient in the stash. Returns one tensor an
  // output. The stash may share tensors with `inputs` and the result: nobody may write to those
  // before the backward. An input or gradient of another shape or dtype than the contract's is
  // Error(kInvalidArgument). `context.buffers` holds the stage's buffers.
  // Outside training, a last stage without a target returns the model's outputs instead.
  Tensors forward(const LayerContext& context, at::TensorList inputs, PassParameters& parameters,
                  const at::Tensor& target, Stash& stash, LossSums& sums) const;

  // Both halves, layer by layer: adds weight gradients of the loss sum into `sums`; returns one
  // gradient an input, undefined where the border needs none. `gradients` of outputs come in the
  // order of the layers that consume them; an output with several consumer stages has several, the
  // model's own output none. Each tensor's gradients are summed in the order of its consumers:
  // those in this stage, then those outside. Frees the stash as it goes.
  Tensors backward(Stash& stash, PassParameters& parameters,
                   c10::ArrayRef<BorderGradient> gradients, const LayerDone& done = {}) const;
  Tensors backward_input(Stash& stash, PassParameters& parameters,
                         c10::ArrayRef<BorderGradient> gradients) const;
  // What a backward tells, when there is none.
  void tell_all(const LayerDone& done) const;
  // Of several microbatches at once, ascending: where a layer can, as one larger call.
  void backward_weight(c10::ArrayRef<Stash*> stashes, PassParameters& parameters,
                       const LayerDone& done = {}) const;
  // The pass of an empty microbatch: enters and leaves every layer, and computes nothing.
  void skip(Pass pass, PassParameters& parameters) const;

  // The four passes on WholeParameters.
  Tensors forward(const LayerContext& context, at::TensorList inputs, const WeightViews& weights,
                  const at::Tensor& target, Stash& stash, LossSums& sums) const;
  Tensors backward(Stash& stash, const WeightViews& weights,
                   c10::ArrayRef<BorderGradient> gradients, const WeightViews& sums,
                   const LayerDone& done = {}) const;
  Tensors backward_input(Stash& stash, const WeightViews& weights,
                         c10::ArrayRef<BorderGradient> gradients) const;
  void backward_weight(c10::ArrayRef<Stash*> stashes, const WeightViews& sums,
                       const LayerDone& done = {}) const;

 private:
  // One layer of the loop. Values are numbered: the inputs, then what each layer makes.
  struct Step {
    const Layer* layer = nullptr;
    const Layer* runner = nullptr;  // of its passes: `layer`, or one of host_layers_
    std::vector<int> sources;       // values it takes
    std::size_t first_output = 0;   // value
    std::size_t num_outputs = 0;
    std::vector<int> last_uses;  // values that it is the last to take, borders excepted
    std::vector<int> uses;       // per source: its place among all uses of this stage
    bool has_backward = false;   // something at or before it has parameters
    bool need_input_gradient = false;
    // Per borrowed parameter: the step that holds it, and its place among that step's slots.
    std::vector<std::pair<std::size_t, std::size_t>> borrowed;
    std::size_t first_slot = 0;
    std::size_t num_own = 0;  // parameters; copies of borrowed ones follow them in its slots
    int64_t flat_begin = 0;   // of its own parameters in the flat buffer
    int64_t flat_end = 0;
    std::size_t first_buffer = 0;
    std::size_t num_buffers = 0;
    std::size_t first_accumulator = 0;
    std::size_t num_accumulators = 0;
  };

  std::vector<TensorSpecs> rewrite_layers();
  std::map<int, std::size_t> find_borders(const std::vector<TensorSpecs>& specs,
                                          const std::vector<bool>& has_backward);
  void compile(const std::vector<TensorSpecs>& specs);
  void number_uses();
  void lay_out();
  // By owner and name: the step that holds a parameter, and its place among that step's slots.
  using ParameterPlaces =
      std::map<std::pair<std::string, std::string>, std::pair<std::size_t, std::size_t>>;
  void place_parameters(std::size_t index, ParameterPlaces& places);
  void choose_runners();
  // The weights or sums that layer `step` is given: its own, then those that it borrows.
  using ViewsOf = const Tensors& (PassParameters::*)(int);
  Tensors given(std::size_t step, PassParameters& parameters, ViewsOf views_of) const;
  LossSums evaluate_loss(Tensors outputs, const at::Tensor& target, Stash& stash) const;
  Tensors walk_back(Pass pass, Stash& stash, PassParameters& parameters,
                    c10::ArrayRef<BorderGradient> gradients, const LayerDone& done) const;
  Tensors step_back(std::size_t index, Stash& stash, const Tensors& weights,
                    const Tensors& grads) const;
  void add_weight_gradients(std::size_t index, c10::ArrayRef<Stash*> stashes,
                            const Tensors& sums) const;
  Tensors step_back_interleaved(std::size_t index, Stash& stash, PassParameters& parameters,
                                const Tensors& grads, const LayerDone& done) const;
  void tell(const Step& step, const LayerDone& done) const;
  // Own parameter `parameter`; with num_own, the copies of borrowed ones.
  void tell_parameter(const Step& step, std::size_t parameter, const LayerDone& done) const;
  void recompute(std::size_t index, Stash& stash, const Tensors& weights) const;
  at::Tensor take_gradient(std::size_t value, Tensors& pending,
                           c10::ArrayRef<BorderGradient> gradients) const;

  const Model* model_;
  std::vector<int> layers_;
  std::map<int, std::shared_ptr<const Layer>> rewritten_;  // by index
  StagePart part_;
  ParameterStore store_;
  CpuKernels kernels_;
  std::vector<std::shared_ptr<const Layer>> host_layers_;  // for those that the device cannot run
  bool is_last_ = false;
  bool has_local_loss_ = false;
  std::vector<Border> inputs_;
  std::vector<Border> outputs_;
  std::vector<const Layer*> first_user_;  // per input: for messages
  std::vector<Step> steps_;
  std::vector<std::size_t> first_use_;  // per value, and one past: its uses, in consumer order
  std::vector<int> border_of_;          // per value: its index in outputs_, or -1
  std::vector<ParameterSlot> slots_;
  std::vector<std::pair<std::string, ParameterSpec>> initial_;  // per slot, with its owner's name
  std::vector<BufferSlot> buffer_slots_;
  int64_t flat_elements_ = 0;
};

}  // namespace millrace
