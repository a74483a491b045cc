#include "millrace/profiler/internal/passes.h"

#include <algorithm>
#include <chrono>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/model/device.h"
#include "millrace/model/split.h"

namespace millrace::internal {
namespace {

// What a layer is and how much it computes for `samples` samples; `inputs` are its own, `output`
// what it makes of them. The halves of the backward cost as much again, as far as there are any.
void describe_work(const Layer& of, const TensorSpecs& inputs, const TensorSpec& output,
                   bool needs_input_gradient, int64_t samples, LayerProfile& layer) {
  layer.kind = of.kind();
  layer.input_shape = inputs.front().sample_shape;
  layer.output_shape = output.sample_shape;
  const std::vector<ParameterSpec> own = of.parameters();
  const std::vector<BorrowedParameter> borrowed = of.borrowed();
  if (!own.empty()) {
    layer.weight_shape = own.front().shape;
  } else if (!borrowed.empty()) {
    layer.weight_shape = borrowed.front().shape;
  }
  layer.forward_flops = of.forward_flops(inputs) * static_cast<double>(samples);
  layer.input_gradient_flops = needs_input_gradient ? layer.forward_flops : 0;
  layer.weight_gradient_flops = own.empty() && borrowed.empty() ? 0 : layer.forward_flops;
}

int64_t bytes_of(const at::Tensor& tensor) {
  return tensor.defined() ? tensor.numel() * static_cast<int64_t>(tensor.element_size()) : 0;
}

int64_t bytes_of(const Tensors& tensors) {
  int64_t bytes = 0;
  for (const at::Tensor& tensor : tensors) {
    bytes += bytes_of(tensor);
  }
  return bytes;
}

}  // namespace

void UpdateBarrier::wait() {
  constexpr auto kLook = std::chrono::milliseconds(1);
  std::unique_lock<std::mutex> lock(mutex_);
  const int64_t all = (come_++ / ranks_ + 1) * ranks_;
  if (come_ == all) {
    changed_.notify_all();
  }
  while (come_ < all && !done_) {
    changed_.wait_for(lock, kLook);
  }
}

Passes::Passes(const ProfileRequest& request, UpdateBarrier& meeting, at::Device device)
    : request_(request),
      meeting_(meeting),
      device_(device),
      dtype_(request.model->dtype()),
      outputs_(layer_outputs(*request.model)) {
  const auto num_layers = static_cast<int>(request.model->layers.size());
  last_user_.assign(request.model->layers.size(), num_layers);
  for (int l = 0; l < num_layers; ++l) {
    // Weights that it shares with another layer are a copy here: times and bytes are the same.
    Part part{Stage(*request.model, std::vector<int>{l}, {}, device), {}, {}, {}, {}, {}, {}};
    for (const Border& border : part.stage.inputs()) {
      if (border.producer != kModelInput) {
        last_user_[static_cast<std::size_t>(border.producer)] = l;
      }
    }
    part.buffers = part.stage.new_buffers();
    part.weights = part.stage.new_flat();
    part.stage.initialize(part.weights, 1);
    part.sums = part.stage.new_flat();
    part.weight_views = PassViews(part.stage, part.weights);
    part.weight_views.upload();
    part.sum_views = PassViews(part.stage, part.sums);
    if (part.stage.flat_elements() > 0) {
      part.optimizer = make_optimizer(request.train, flat_layout(part.stage, dtype_));
    }
    parts_.push_back(std::move(part));
  }
  indices_.resize(static_cast<std::size_t>(request.samples));
  for (std::size_t i = 0; i < indices_.size(); ++i) {
    indices_[i] = static_cast<int64_t>(i) % request.dataset->size();
  }
}

void Passes::run(std::vector<LayerTimes>* times) {
  std::vector<Stash> stashes(parts_.size());
  const bool takes_turns =
      device_.is_cpu() && request_.busy_ranks + request_.other_ranks > num_usable_cores();
  const auto now_s = takes_turns ? thread_cpu_s : monotonic_s;
  double mark = now_s();
  const auto lap = [this, now_s, &mark] {
    synchronize(device_);
    const double now = now_s();
    return now - std::exchange(mark, now);
  };
  const Batch batch = microbatch_of(
      *request_.model, request_.dataset->get(indices_.data(), request_.samples, dtype_), 0,
      request_.samples);
  LossSums sums;
  std::vector<Tensors> made(
      parts_.size());  // what each layer made, until its last user has taken it
  Tensors inputs;
  for (std::size_t l = 0; l < parts_.size(); ++l) {
    const Part& part = parts_[l];
    part.stage.set_data(batch, inputs);
    for (std::size_t k = 0; k < inputs.size(); ++k) {
      if (const Border& border = part.stage.inputs()[k]; border.producer != kModelInput) {
        inputs[k] = made[static_cast<std::size_t>(border.producer)]
                        [static_cast<std::size_t>(border.output)];
      }
    }
    const LayerContext context{.training = true, .buffers = part.buffers};
    lap();
    made[l] = part.stage.forward(context, inputs, part.weight_views.get(), batch.target, stashes[l],
                                 sums);
    const double seconds = lap();
    if (times != nullptr) {
      (*times)[l].forward.push_back(seconds);
    } else {
      note_bytes(l, made[l], stashes[l]);
    }
    inputs.clear();
    for (const Border& border : part.stage.inputs()) {
      if (border.producer != kModelInput &&
          last_user_[static_cast<std::size_t>(border.producer)] == static_cast<int>(l)) {
        made[static_cast<std::size_t>(border.producer)].clear();
      }
    }
  }
  // Per layer, the gradients that its users sent back: the last user's first.
  std::vector<std::vector<BorderGradient>> back(parts_.size());
  for (std::size_t l = parts_.size(); l-- > 0;) {
    const Part& part = parts_[l];
    std::reverse(back[l].begin(), back[l].end());
    lap();
    Tensors own = part.stage.backward_input(stashes[l], part.weight_views.get(), back[l]);
    const double input_s = lap();
    if (times == nullptr) {
      note_kept(l, stashes[l]);
    }
    part.stage.backward_weight({&stashes[l]}, part.sum_views.get());
    const double weight_s = lap();
    back[l].clear();
    for (std::size_t k = 0; k < own.size(); ++k) {
      if (own[k].defined()) {
        const Border& border = part.stage.inputs()[k];
        back[static_cast<std::size_t>(border.producer)].push_back(
            {border.output, static_cast<int>(l), std::move(own[k])});
      }
    }
    if (times != nullptr) {
      (*times)[l].input_gradient.push_back(input_s);
      (*times)[l].weight_gradient.push_back(weight_s);
    }
  }
  meeting_.wait();
  for (std::size_t l = 0; l < parts_.size(); ++l) {
    Part& part = parts_[l];
    lap();
    if (part.optimizer != nullptr) {
      part.sum_views.collect(0, part.sums.numel());
      part.optimizer->update(
          part.weights, part.weights, part.sums,
          {.samples = static_cast<double>(request_.samples), .lr = request_.train.lr});
      part.weight_views.upload();
    }
    if (times != nullptr) {
      (*times)[l].update.push_back(part.optimizer == nullptr ? 0.0 : lap());
    }
  }
}

void Passes::describe(std::size_t l, LayerProfile& layer) const {
  const Part& part = parts_[l];
  layer.name = part.stage.layer(0).name();
  layer.parameter_bytes = bytes_of(part.weights);
  layer.output_bytes = part.output_bytes;
  layer.stash_bytes = part.stash_bytes;
  layer.kept_bytes = part.kept_bytes;
  layer.shared_stash_bytes = part.shared_stash_bytes;
  const Model& model = *request_.model;
  layer.most_parts = most_parts(model, *model.layers[l]);
  describe_work(part.stage.layer(0), layer_inputs(model, outputs_, static_cast<int>(l)),
                outputs_[l].front(), needs_input_gradient(l), request_.samples, layer);
}

bool Passes::needs_input_gradient(std::size_t l) const {
  const std::vector<Border>& inputs = parts_[l].stage.inputs();
  return std::any_of(inputs.begin(), inputs.end(),
                     [](const Border& border) { return border.needs_gradient; });
}

// A saved tensor that a neighbour saved too is counted where it was made.
void Passes::note_bytes(std::size_t l, const Tensors& outputs, const Stash& stash) {
  Part& part = parts_[l];
  part.output_bytes = bytes_of(outputs);
  part.stash_bytes = bytes_of(stash.loss_gradients);
  part.shared_stash_bytes = 0;
  for (const Tensors& tensors : stash.saved) {
    for (const at::Tensor& tensor : tensors) {
      const void* data = tensor.defined() ? tensor.data_ptr() : nullptr;
      if (data == nullptr) {
        continue;
      }
      if (std::find(seen_.begin(), seen_.end(), data) != seen_.end()) {
        part.shared_stash_bytes += bytes_of(tensor);
        continue;
      }
      seen_.push_back(data);
      part.stash_bytes += bytes_of(tensor);
    }
  }
  if (l + 1 == parts_.size()) {
    seen_.clear();
  }
}

// The same of what lives on to W. The tensors are held until all have been seen, so that no two
// are at the same place.
void Passes::note_kept(std::size_t l, const Stash& stash) {
  Part& part = parts_[l];
  part.kept_bytes = 0;
  for (const Tensors& tensors : stash.kept) {
    for (const at::Tensor& tensor : tensors) {
      const bool known = std::any_of(kept_.begin(), kept_.end(), [&](const at::Tensor& other) {
        return other.data_ptr() == tensor.data_ptr();
      });
      if (tensor.defined() && !known) {
        kept_.push_back(tensor);
        part.kept_bytes += bytes_of(tensor);
      }
    }
  }
  if (l == 0) {
    kept_.clear();
  }
}

}  // namespace millrace::internal
