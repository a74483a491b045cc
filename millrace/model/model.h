// Model: input and target contract, named layers and which of them feeds which, loss. Knows no
// rank, stage or microbatch.
#pragma once

#include <any>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/core/profile.h"
#include "millrace/core/sample_size.h"
#include "millrace/model/batch.h"
#include "millrace/model/layer.h"
#include "millrace/model/loss.h"

namespace millrace {

// The model's input, where a layer's index stands for what the layer makes.
constexpr int kModelInput = -1;

// Parameters and buffers by name, such as "fc1.weight" and "bn1.running_mean".
using StateDict = std::map<std::string, at::Tensor>;

// What a model that was converted from PyTorch has beside its layers (model/convert/converted.h).
struct ConvertedParts;

// How a model wants to be trained by plain SGD.
struct StepRule {
  int64_t batch = 1;
  std::function<double(int64_t batch)> lr;
  std::string reason;  // for the user
};

struct Model {
  std::string name;
  TensorSpec input;  // float32 or float64: the model's dtype; or int64, such as tokens
  TensorSpec target;
  // In an order in which every layer comes after those that feed it. The loss takes the output of
  // the last; every other layer's output has to be used by another.
  std::vector<LayerPtr> layers;
  // Per layer: the layers that make its inputs. A layer for which nothing stands here, or an empty
  // list, takes the output of the layer before it, the first the model's input.
  std::vector<std::vector<int>> inputs;
  std::unique_ptr<Loss> loss;
  // Inputs after the first, from Batch::extra. A layer that takes the model's input takes all.
  TensorSpecs extra_inputs{};
  // Of the parameters. Unset: that of the input or, if that is int64, of the first layer's output.
  std::optional<at::ScalarType> parameter_dtype{};
  std::shared_ptr<const ConvertedParts> converted{};  // null for a model written in C++
  std::any method_data{};                  // what the method that has built it wants to find again
  CpuKernels kernels = CpuKernels::kAuto;  // a run sets it to [train] kernels
  KernelTuning tuning{};                   // and this to its plan's schedules
  MatrixProduct product{};                 // a method may set it; only training uses it
  // Null unless the model can choose its batch size and learning rate. The first call may be slow.
  std::function<StepRule()> step_rule{};

  SizeWeights size_weights{};  // for data with Dataset::sample_size()
  // Constants that come from the training data. Checkpoints and exports hold them.
  StateDict data_tensors{};

  // Adds a layer after the last one, or after those that it is to take its inputs from. Returns its
  // index.
  int append(LayerPtr layer, std::vector<int> from = {});

  // The layers that make the inputs of a layer, kModelInput among them: never empty.
  std::vector<int> inputs_of(int layer) const;
  TensorSpecs input_specs() const;  // `input`, then `extra_inputs`
  // What the last layer makes first; without layers, the model's input. Throws as check_model does.
  TensorSpec output() const;
  // Of parameters, gradients and of what passes between layers.
  at::ScalarType dtype() const;
  // From each layer to each that it feeds, once, by producer and then consumer.
  std::vector<ProfileEdge> edges() const;
  bool mixes_samples() const;  // whether any layer does
  int num_hops() const;        // layers that aggregate over a graph; positive for a graph model
  // Classes that the loss asks of a sample: one, or one a position where the target is a sequence.
  int64_t predictions() const { return target.dtype == at::kLong ? target.sample_elements() : 1; }
  std::vector<std::string> layer_names() const;
  int64_t num_parameters() const;
};

// A dry pass of shapes through all layers and the loss: throws the first mismatch, naming layer,
// expected and found. Duplicate or empty layer names, a model without layers, inputs that do not
// come before, outputs that nobody uses, and borrowed parameters that no layer before has are
// refused too. Returns the spec of each layer's first output.
std::vector<TensorSpec> check_model(const Model& model);

// All outputs of each layer. Throws as check_model does.
std::vector<TensorSpecs> layer_outputs(const Model& model);
// What `layer` takes, given layer_outputs().
TensorSpecs layer_inputs(const Model& model, const std::vector<TensorSpecs>& outputs, int layer);

// The names of all parameters, and of all parameters and buffers, as checkpoints have them.
std::vector<std::string> parameter_names(const Model& model);
std::vector<std::string> state_names(const Model& model);

// Samples [first, first + count) of a step's whole batch, as the layers and the loss take them. A
// converted model adds values of the whole batch, such as its number of valid targets, and throws
// Error(kInvalidArgument) for a batch that it cannot take.
Batch microbatch_of(const Model& model, const Batch& whole, int64_t first, int64_t count);

// Describes a tied parameter whose uses are both inside and outside `layers` (indices),
// naming two of its layers; empty if there is none.
std::string tie_across(const Model& model, const std::vector<int>& layers);

// What a builtin gets: its own keys of [model] in run.toml, the data's sample shape and number of
// classes, the dtype.
struct ModelRequest {
  Reader& options;  // the factory asks for its keys; the caller calls finish()
  TensorSpec input;
  int64_t num_classes = 10;
  at::ScalarType dtype = at::kFloat;  // of parameters; the input's too unless that is int64
  TensorSpecs extra_inputs{};         // Dataset::extra_inputs()
  // For a model that is built from its data: reads all training inputs, [samples, ...]. Only the
  // factory may call it. Null if there is no dataset.
  std::function<at::Tensor()> training_inputs{};
  double memory_bytes = 0;  // parallel.memory_bytes, or else the host's memory
  uint64_t seed = 1;
};

struct ModelEntry {
  std::string name;
  std::string text;
  std::string options;  // "depth=8 width=256": keys with defaults, for `list` and for key checks
                        // without libtorch
  std::function<Model(ModelRequest&)> make;
};
// The builtins, then what the program added.
const std::vector<ModelEntry>& models();
// For a program with models of its own (cli/torch/program.h), before anything else runs: not
// thread-safe. Throws Error(kInvalidArgument) when the name is taken.
void add_model(ModelEntry entry);
const ModelEntry& find_model(const std::string& name);

}  // namespace millrace
