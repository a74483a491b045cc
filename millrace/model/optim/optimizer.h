// Optimizer: the update of one stage's weights. On the CPU it is one fused loop over the flat
// buffer, and on a device PyTorch's fused kernel where there is one, or else tensor operators.
// Muon's matrices take tensor operators everywhere. The builtins are listed in builtin.def, a file
// each below builtin/.
//
// One object a rank and stage, used from that rank's thread. Its state is keyed like the weights,
// so a checkpoint stores it per parameter and any other layout can load it.
//
// Optimizers work element by element, so an update can be divided among replicas, buckets and
// shards. Muon needs whole matrices (`updates_whole_matrices`), and gets none of these divisions.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/core/run_config.h"
#include "millrace/core/shard_range.h"
#include "millrace/model/stage.h"

namespace millrace {

// A parameter as a matrix of its first dimension by all others; no rows if it has fewer than two.
struct MatrixShape {
  int64_t rows = 0;
  int64_t columns = 0;
  bool is_hidden = false;  // not of an embedding, nor of the model's input or output layer
};
std::vector<MatrixShape> matrix_shapes(const Stage& stage);  // one per slot

// How the parameters lie in the flat buffers.
struct FlatLayout {
  int64_t elements = 0;
  std::vector<int64_t> offsets;         // first element of each parameter, increasing
  ParameterStore store = {};            // of the buffers and the state: float32 or float64
  std::vector<std::string> names = {};  // one per parameter; empty: no parameter group applies
  // The state will be replaced by another optimizer's. It is not initialized, so that its pages
  // never become resident.
  bool borrows_state = false;
  std::vector<MatrixShape> matrices = {};  // one per parameter; empty: none is a matrix
};
FlatLayout flat_layout(const Stage& stage);

// What one update is told.
struct UpdateFactors {
  double samples = 1;  // of the whole update, over all replicas and microbatches: the only division
                       // that there is
  double lr = 0;
  double clip = 1;          // on the mean gradient: below 1 where its norm was too large
  bool delta_only = false;  // `target` gets what would be added to the weights; not `current` then
  // Null or empty, or one entry per TrainConfig::groups. The keys that an entry sets replace its
  // group's for this update. Its `lr` is used as it is, without scaling, and may be 0.
  const std::vector<OptimizerSettings>* groups = nullptr;
  // Undefined, or a float32 scalar on the device. If it is 1, `target` becomes `current` and the
  // state stays, but updates() still counts. Requires skips_on_device(), and not `delta_only`.
  at::Tensor found_inf{};
};

// The settings of one parameter in one update. Keys that the optimizer does not take are unused.
struct Hyperparameters {
  double lr = 0;
  double momentum = 0;
  double weight_decay = 0;
  double beta1 = 0;
  double beta2 = 0;
  double epsilon = 0;
  double alpha = 0;
  bool nesterov = false;
  bool centered = false;
  bool match_rms_adamw = false;
  bool operator==(const Hyperparameters&) const = default;
};

// An update's consecutive elements within one parameter. The pointers are to the first of them.
template <typename T>
struct ParameterUpdate {
  const T* current;
  T* target;  // may equal `current`
  T* gradient;
  int64_t offset;  // in the flat buffers
  int64_t count;   // elements, including padding
  T samples;
  T clip;
  T kept;      // factor on `current` in `target`: 1, or 0 to write only the delta
  double age;  // the parameter's updates including this one; 0 unless the optimizer counts them
  Hyperparameters settings;

  // The parameter's part of a state buffer; null if the optimizer does not keep it.
  T* part_of(const at::Tensor& state) const {
    return state.numel() > 0 ? state.data_ptr<T>() + offset : nullptr;
  }
};

// A range of an update by tensor operators, whose parameters have the same settings and age.
struct DeviceUpdate {
  at::Tensor current;
  at::Tensor gradient;  // the mean gradient, clipped; may be overwritten
  int64_t offset;       // in the flat buffers
  double age;           // as in ParameterUpdate
  Hyperparameters settings;

  at::Tensor part_of(const at::Tensor& state) const {
    return state.narrow(0, offset, gradient.numel());
  }
  // Adds the L2 term to the gradient, and returns it.
  const at::Tensor& decayed_gradient(double weight_decay) const {
    if (weight_decay != 0) {
      gradient.add_(current, weight_decay);
    }
    return gradient;
  }
};

// All ranges of an update that have the same settings and age, for one call of a fused kernel.
struct FusedUpdate {
  double age;  // as in ParameterUpdate
  Hyperparameters settings;
  std::optional<at::Tensor> grad_scale;  // divides the gradients
  std::optional<at::Tensor> found_inf;
  Tensors weights{};  // updated in place
  Tensors gradients{};
  std::vector<int64_t> offsets{};  // in the flat buffers

  Tensors parts_of(const at::Tensor& state) const;
};

// A flat buffer of state by its lasting name: "velocity", "m".
struct OptimizerBuffer {
  std::string name;
  at::Tensor tensor;
};

class Optimizer {
 public:
  virtual ~Optimizer() = default;

  // On buffers of the layout's store: g = gradient_sum / samples x clip, the state, a delta,
  // target = current + delta (or delta alone), gradient_sum = 0. On the CPU the delta is rounded
  // before it is added: two programs that agree on it agree on the weights bit for bit. `target`
  // may be `current` itself. Padding is zero and stays so. A group's learning rate is factors.lr x
  // its lr / TrainConfig::lr. Throws Error(kInvalidArgument), and changes nothing, if
  // `factors.groups` has the wrong size, is out of range or needs a state buffer that the optimizer
  // does not keep.
  void update(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
              const UpdateFactors& factors);
  // The same for the optimizer of a ZeRO shard. A buffer that is larger than the layout is the
  // whole stage's, where the shard's part of parameter p starts at `whole_offsets[p]`.
  void update(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
              const UpdateFactors& factors, at::IntArrayRef whole_offsets);

  // update() in parts, on the CPU: begin_update() once, then update_range() at most once for each
  // element. Neither the ranges nor their order changes a bit. Not for an optimizer that
  // updates_whole_matrices().
  void begin_update(const UpdateFactors& factors);
  void update_range(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
                    ShardRange range);

  // Whether an update on a device takes UpdateFactors::found_inf.
  bool skips_on_device() const { return fused_kernel_ != nullptr && is_matrix_.empty(); }

  // Flat like the weights; they share memory with the optimizer.
  const std::vector<OptimizerBuffer>& state() const { return state_; }

  // The buffers that only other settings need, such as "velocity" without momentum.
  std::vector<std::string> omitted_state() const;
  // Appends one of these to state(), filled with zeros. Other names are ignored.
  void keep_state(const std::string& name);
  // The same for all that UpdateFactors::groups needs. Throws as update() does for bad settings.
  void keep_state_for(const std::vector<OptimizerSettings>& groups);

  // How many updates each parameter has had, float64, [number of parameters], for optimizers whose
  // update depends on it; else undefined. On the host. Shares memory.
  const at::Tensor& updates() const { return updates_; }

 protected:
  using Condition = bool (*)(const Hyperparameters&);

  // `config` is settled: every numeric key of the optimizer has a value.
  Optimizer(const TrainConfig& config, FlatLayout layout);
  at::Tensor add_state(const char* name);
  // Adds the buffer if [train] or any group needs it, so all stages keep the same buffers.
  // Otherwise the tensor is empty until keep_state(). `key` is the setting that `needed` tests, for
  // error messages.
  at::Tensor add_state_if(const char* name, const char* key, Condition needed);
  void count_updates();
  // Replaces delta_on_device(), except where only the delta is wanted.
  void fuse_on_devices(std::function<void(const FusedUpdate&)> kernel) {
    fused_kernel_ = std::move(kernel);
  }
  // The marked parameters are updated by delta_of_matrix() alone.
  void update_as_matrices(std::vector<bool> marked) { is_matrix_ = std::move(marked); }

 private:
  struct OmittedState {
    const char* name;
    const char* key;
    Condition needed;
    at::Tensor tensor;
  };

  // A rank's threads call these at the same time, on different elements.
  virtual void update_parameter(const ParameterUpdate<float>& parameter) = 0;
  virtual void update_parameter(const ParameterUpdate<double>& parameter) = 0;
  // Updates the state, and returns what is to be added to the weights.
  virtual at::Tensor delta_on_device(const DeviceUpdate& range) = 0;
  // Likewise for one whole parameter and its padding, on any device. Its age is not set.
  virtual at::Tensor delta_of_matrix(const DeviceUpdate& parameter, const MatrixShape& shape);

  // The settings of parameters without a group, then those of each group.
  std::vector<Hyperparameters> settings_for(const UpdateFactors& factors) const;
  void update_on_host(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
                      ShardRange range, at::IntArrayRef whole_offsets);
  template <typename T>
  void update_parameters(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
                         ShardRange range, at::IntArrayRef whole_offsets);
  // Consecutive elements that one DeviceUpdate can take.
  struct Run;
  std::vector<Run> begin_runs(const UpdateFactors& factors, at::IntArrayRef whole_offsets);
  void update_on_device(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
                        const UpdateFactors& factors, at::IntArrayRef whole_offsets);
  void update_fused(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
                    const UpdateFactors& factors, at::IntArrayRef whole_offsets);
  void update_matrices(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
                       const UpdateFactors& factors);
  bool is_matrix(std::size_t index) const { return index < is_matrix_.size() && is_matrix_[index]; }

  FlatLayout layout_;
  Hyperparameters defaults_;
  std::vector<OptimizerSettings> groups_;
  std::vector<int> group_of_;    // per parameter; -1: none
  std::vector<bool> is_matrix_;  // per parameter; empty for an elementwise optimizer
  std::vector<OptimizerBuffer> state_;
  std::vector<OmittedState> omitted_;
  at::Tensor updates_;
  std::function<void(const FusedUpdate&)> fused_kernel_;
  // From begin_update().
  UpdateFactors factors_;  // without `groups`
  std::vector<Hyperparameters> settings_;
};

struct OptimizerEntry {
  std::string name;
  std::string text;
  std::string keys;   // "momentum=0 weight_decay=0"
  std::string state;  // "velocity, with momentum"
  // `config` is settled: every key of the optimizer has a value.
  std::unique_ptr<Optimizer> (*make)(const TrainConfig& config, FlatLayout layout);
};
const std::vector<OptimizerEntry>& optimizers();

// The optimizer that `config` names, with its state at zero. Throws what settle_optimizer throws
// (millrace/core/optimizer_keys.h).
std::unique_ptr<Optimizer> make_optimizer(const TrainConfig& config, FlatLayout layout);

// Names of what the optimizer of `config` keeps for every parameter, in the order of checkpoints:
// buffers of the parameter's shape first, then "updates", a single float64, where it counts them.
struct OptimizerState {
  std::vector<std::string> buffers;
  bool counts_updates = false;
  std::vector<std::string> omitted{};  // buffers that it adds when a step's settings need them
};
OptimizerState optimizer_state(const TrainConfig& config);

// For each name, the index of the first of `config.groups` that matches it, or -1.
std::vector<int> groups_of(const TrainConfig& config, const std::vector<std::string>& names);

// Throws Error(kInvalidArgument) at key train.groups if a pattern matches none of the names.
void check_groups(const TrainConfig& config, const std::vector<std::string>& parameter_names);

// For each parameter, whether Muon updates it: a matrix for which `orthogonalize` is true, or a
// hidden one for which it is unset.
std::vector<bool> orthogonalized(const TrainConfig& config, const FlatLayout& layout);

// Throws Error(kInvalidArgument) at key train.optimizer if Muon would update no parameter.
void check_matrices(const TrainConfig& config, const Model& model);

}  // namespace millrace
