// The construction of a Stage: its boundaries, the flow of values between its layers, and the
// places of its parameters.
#include <fmt/format.h>

#include <algorithm>
#include <functional>
#include <iterator>
#include <numeric>
#include <set>
#include <utility>

#include "millrace/model/internal/host_layer.h"
#include "millrace/model/layer_splits.h"
#include "millrace/model/split.h"
#include "millrace/model/stage.h"
#include "millrace/model/transforms/autocast.h"
#include "millrace/model/whole_parameter.h"

namespace millrace {
namespace {

// 64 bytes of float32: a parameter starts on a cache line and on every vector register's boundary.
constexpr int64_t kAlignElements = 16;

int64_t aligned(int64_t elements) {
  return (elements + kAlignElements - 1) / kAlignElements * kAlignElements;
}

// Layers [first, last) by index.
std::vector<int> range(const Model& model, int first, int last) {
  const auto num_layers = static_cast<int>(model.layers.size());
  if (first < 0 || first >= last || last > num_layers) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("a stage needs layers [first, last) of the model's {}, at least one; "
                            "found [{}, {})",
                            num_layers, first, last));
  }
  std::vector<int> layers(static_cast<std::size_t>(last - first));
  std::iota(layers.begin(), layers.end(), first);
  return layers;
}

void check_layers(const Model& model, const std::vector<int>& layers) {
  const auto num_layers = static_cast<int>(model.layers.size());
  if (layers.empty() || layers.front() < 0 || layers.back() >= num_layers ||
      std::adjacent_find(layers.begin(), layers.end(), std::greater_equal<>()) != layers.end()) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("a stage needs ascending indices of the model's {} layers, at least one",
                    num_layers));
  }
}

// Only a converted model can ask for the gradients of its inputs.
bool has_input_gradients(const Model& model) {
  return model.converted != nullptr &&
         std::ranges::any_of(model.input_specs(), &TensorSpec::has_gradient);
}

// Whether a gradient comes back from `layer` to an earlier one, or to the model's inputs.
bool passes_gradient_back(const Model& model, int layer, const std::vector<TensorSpecs>& specs,
                          const std::vector<bool>& has_backward) {
  return std::ranges::any_of(model.inputs_of(layer), [&](int from) {
    if (from == kModelInput) {
      return has_input_gradients(model);
    }
    const auto l = static_cast<std::size_t>(from);
    return has_backward[l] && !model.layers[l]->has_local_loss() &&
           std::ranges::any_of(specs[l], &TensorSpec::has_gradient);
  });
}

// Per layer of the model: whether it has parameters, or a gradient passes through it to some.
std::vector<bool> layers_with_backward(const Model& model, const std::vector<TensorSpecs>& specs) {
  std::vector<bool> has(model.layers.size());
  for (std::size_t l = 0; l < has.size(); ++l) {
    has[l] = !model.layers[l]->parameters().empty() || !model.layers[l]->borrowed().empty() ||
             passes_gradient_back(model, static_cast<int>(l), specs, has);
  }
  return has;
}

}  // namespace

Stage::Stage(const Model& model, int first, int last) : Stage(model, range(model, first, last)) {}

Stage::Stage(const Model& model, std::vector<int> layers, StagePart part, at::Device device,
             Precision precision)
    : model_(&model), layers_(std::move(layers)), part_(std::move(part)), kernels_(model.kernels) {
  check_layers(model, layers_);
  check_model(model);
  store_ = ParameterStore(model.dtype(), device, precision);
  compile(rewrite_layers());
  number_uses();
  lay_out();
  choose_runners();
}

Stage Stage::with_model(const Model& model) const {
  Stage other(
      model, layers_,
      {part_.part, part_.parts, part_.trained != nullptr ? part_.trained : model_, part_.splits},
      store_.device(), store_.precision());
  other.store_ = store_;
  other.kernels_ = kernels_;
  return other;
}

// Fills in rewritten_, and returns the outputs of all the model's layers as this rank has them.
std::vector<TensorSpecs> Stage::rewrite_layers() {
  const std::vector<TensorSpecs> whole = layer_outputs(*model_);
  std::vector<TensorSpecs> specs = whole;
  const Model& trained = part_.trained != nullptr ? *part_.trained : *model_;
  std::map<int, LayerPtr> layers = part_.splits.empty()
                                       ? shard_layers(*model_, part_.part, part_.parts, trained)
                                       : task_layers(*model_, part_, trained);
  for (const auto& [l, shard] : layers) {
    specs[l] = shard->outputs(layer_inputs(*model_, whole, l));
  }
  if (store_.precision() != Precision::kFull) {
    internal::lower_output_dtypes(*model_, store_.compute_dtype(), specs);
    for (const int l : layers_) {
      const Layer& own = layers.contains(l) ? *layers[l] : *model_->layers[l];
      if (const auto* graphs = dynamic_cast<const GraphLayer*>(&own)) {
        layers[l] =
            internal::autocast_layer(*graphs, store_, layer_inputs(*model_, specs, l), specs[l]);
      }
    }
  }
  if (!part_.splits.empty()) {
    tile_layers(*model_, part_, layers_, specs, layers);
  }
  for (const int l : layers_) {
    if (layers.contains(l)) {
      rewritten_[l] = std::move(layers[l]);
    }
  }
  return specs;
}

// Fills in inputs_ and outputs_, and returns the first value of each producer that the stage sees.
std::map<int, std::size_t> Stage::find_borders(const std::vector<TensorSpecs>& specs,
                                               const std::vector<bool>& has_backward) {
  const auto last = static_cast<int>(model_->layers.size()) - 1;
  const auto inside = [this](int layer) { return std::ranges::binary_search(layers_, layer); };
  is_last_ = inside(last);
  std::set<int> entering;
  std::set<int> leaving;
  for (int l = 0; l <= last; ++l) {
    for (const int from : model_->inputs_of(l)) {
      if (inside(l) != inside(from)) {
        (inside(l) ? entering : leaving).insert(from);
      }
    }
  }
  const auto borders_of = [&](int producer) {
    const bool data = producer == kModelInput;
    const auto l = static_cast<std::size_t>(producer);
    const bool takes_gradient =
        data ? has_input_gradients(*model_)
             : producer != last && has_backward[l] && !model_->layers[l]->has_local_loss();
    std::vector<Border> borders;
    for (const TensorSpec& spec : data ? model_->input_specs() : specs[l]) {
      borders.push_back(
          {producer, spec, takes_gradient && spec.has_gradient, static_cast<int>(borders.size())});
    }
    return borders;
  };
  std::map<int, std::size_t> first_value;
  for (const int from : entering) {
    first_value[from] = inputs_.size();
    std::ranges::move(borders_of(from), std::back_inserter(inputs_));
  }
  border_of_.assign(inputs_.size(), -1);
  for (const int l : layers_) {
    first_value[l] = border_of_.size();
    const bool leaves = leaving.contains(l) || l == last;
    for (Border& border : borders_of(l)) {
      border_of_.push_back(leaves ? static_cast<int>(outputs_.size()) : -1);
      if (leaves) {
        outputs_.push_back(std::move(border));
      }
    }
  }
  return first_value;
}

// Numbers the values, and notes for every layer which it takes and makes.
void Stage::compile(const std::vector<TensorSpecs>& specs) {
  const std::vector<bool> has_backward = layers_with_backward(*model_, specs);
  const std::map<int, std::size_t> first_value = find_borders(specs, has_backward);
  for (const int l : layers_) {
    const auto index = static_cast<std::size_t>(l);
    Step step;
    step.layer = rewritten_.contains(l) ? rewritten_[l].get() : model_->layers[index].get();
    step.first_output = first_value.at(l);
    step.num_outputs = specs[index].size();
    step.has_backward = has_backward[index];
    has_local_loss_ = has_local_loss_ || step.layer->has_local_loss();
    step.need_input_gradient = passes_gradient_back(*model_, l, specs, has_backward);
    for (const int from : model_->inputs_of(l)) {
      const std::size_t count = from == kModelInput ? 1 + model_->extra_inputs.size()
                                                    : specs[static_cast<std::size_t>(from)].size();
      for (std::size_t k = 0; k < count; ++k) {
        step.sources.push_back(static_cast<int>(first_value.at(from) + k));
      }
    }
    steps_.push_back(std::move(step));
  }
}

// Gives every use of a value a place for its gradient, and finds each value's last use.
void Stage::number_uses() {
  std::vector<std::size_t> num_uses(border_of_.size());
  std::vector<Step*> last_user(border_of_.size());
  first_user_.assign(inputs_.size(), nullptr);
  for (Step& step : steps_) {
    for (const int source : step.sources) {
      const auto value = static_cast<std::size_t>(source);
      if (value < inputs_.size() && num_uses[value] == 0) {
        first_user_[value] = step.layer;
      }
      step.uses.push_back(static_cast<int>(num_uses[value]++));
      last_user[value] = &step;
    }
  }
  first_use_.push_back(0);
  for (const std::size_t uses : num_uses) {
    first_use_.push_back(first_use_.back() + uses);
  }
  for (Step& step : steps_) {
    for (std::size_t k = 0; k < step.sources.size(); ++k) {
      step.uses[k] += static_cast<int>(first_use_[static_cast<std::size_t>(step.sources[k])]);
    }
  }
  for (std::size_t value = 0; value < border_of_.size(); ++value) {
    if (last_user[value] != nullptr && border_of_[value] < 0) {
      last_user[value]->last_uses.push_back(static_cast<int>(value));
    }
  }
}

// Places of parameters in the flat buffer, and of buffers in their list.
void Stage::lay_out() {
  std::size_t num_accumulators = 0;
  ParameterPlaces places;
  for (std::size_t i = 0; i < steps_.size(); ++i) {
    place_parameters(i, places);
    Step& step = steps_[i];
    step.first_buffer = buffer_slots_.size();
    for (const BufferSpec& buffer : step.layer->buffers()) {
      buffer_slots_.push_back(
          {step.layer->name(), buffer.name, step.layer->tensor_name(buffer.name)});
      ++step.num_buffers;
    }
    step.first_accumulator = num_accumulators;
    step.num_accumulators = step.layer->accumulators().size();
    num_accumulators += step.num_accumulators;
  }
}

void Stage::place_parameters(std::size_t index, ParameterPlaces& places) {
  Step& step = steps_[index];
  step.first_slot = slots_.size();
  const auto add = [&](const Layer& owner, const ParameterSpec& parameter) {
    places[{owner.name(), parameter.name}] = {index, slots_.size() - step.first_slot};
    slots_.push_back({step.layer->name(), parameter.name, parameter.shape, flat_elements_,
                      parameter.elements(), ranges_in_whole(parameter),
                      owner.tensor_name(parameter.name), &owner != step.layer});
    slots_.back().is_repeat = is_repeated_slot(*model_, part_, slots_.back());
    initial_.emplace_back(owner.name(), parameter);
    // A layer made of several calls its parameters "layer.parameter". They keep their draws.
    if (const std::size_t dot = parameter.name.rfind('.');
        dot != std::string::npos && slots_.back().name == parameter.name) {
      initial_.back().first = parameter.name.substr(0, dot);
      initial_.back().second.name = parameter.name.substr(dot + 1);
    }
    flat_elements_ += aligned(parameter.elements());
  };
  step.flat_begin = flat_elements_;
  for (const ParameterSpec& parameter : step.layer->parameters()) {
    add(*step.layer, parameter);
    ++step.num_own;
  }
  for (const BorrowedParameter& borrowed : step.layer->borrowed()) {
    if (!places.contains({borrowed.layer, borrowed.name})) {
      const Layer& owner = **std::ranges::find(model_->layers, borrowed.layer, &Layer::name);
      const std::vector<ParameterSpec> owned = owner.parameters();
      add(owner, *std::ranges::find(owned, borrowed.name, &ParameterSpec::name));
    }
    step.borrowed.push_back(places.at({borrowed.layer, borrowed.name}));
  }
  step.flat_end = flat_elements_;
}

void Stage::choose_runners() {
  for (Step& step : steps_) {
    step.runner = step.layer;
    if (!store_.device().is_cpu() && !step.layer->runs_on_devices()) {
      host_layers_.push_back(internal::host_layer(*step.layer, store_.device()));
      step.runner = host_layers_.back().get();
    }
  }
}

}  // namespace millrace
