#include "millrace/runtime/profiler/internal/passes.h"

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/ops/empty.h>

#include <algorithm>
#include <chrono>
#include <optional>
#include <thread>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/device.h"
#include "millrace/model/ops/sync_batch_norm.h"
#include "millrace/model/optim/find_nonfinite.h"
#include "millrace/runtime/profiler/fixed_costs.h"
#include "millrace/runtime/profiler/internal/operator_watch.h"
#include "millrace/runtime/profiler/measure_peak.h"

namespace millrace::internal {
namespace {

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

bool has_tensor_at(const Tensors& tensors, const at::Tensor& tensor) {
  return std::ranges::any_of(tensors, [&](const at::Tensor& other) {
    return other.defined() && other.data_ptr() == tensor.data_ptr();
  });
}

// Adds to `counted` the tensors that it lacks, and returns their bytes. Holding them keeps another
// tensor from getting the same address.
int64_t count_new(const std::vector<Tensors>& lists, Tensors& counted) {
  int64_t bytes = 0;
  for (const Tensors& tensors : lists) {
    for (const at::Tensor& tensor : tensors) {
      if (bytes_of(tensor) > 0 && !has_tensor_at(counted, tensor)) {
        counted.push_back(tensor);
        bytes += bytes_of(tensor);
      }
    }
  }
  return bytes;
}

// A saved view of a frozen weight takes no memory, and must not be scaled with the samples.
bool is_view_of_constant(const Model& model, const at::Tensor& tensor) {
  return model.converted != nullptr && tensor.defined() && tensor.has_storage() &&
         std::ranges::any_of(model.converted->tensors, [&](const auto& named) {
           const at::Tensor& value = named.second.value;
           return value.defined() && value.is_alias_of(tensor);
         });
}

// Random, because a normalization turns a constant gradient into zeros.
at::Tensor stand_in_gradient(const at::Tensor& output) {
  constexpr double kBound = 1e-3;
  return at::empty(output.sizes(), output.scalar_type())
      .uniform_(-kBound, kBound, at::detail::createCPUGenerator(1))
      .to(output.device());
}

bool takes_turns(const ProfileRequest& request, at::Device device) {
  return device.is_cpu() && request.busy_ranks + request.other_ranks > num_usable_cores();
}

}  // namespace

bool UpdateBarrier::wait() {
  constexpr auto kLook = std::chrono::milliseconds(1);
  constexpr double kSpinS = 5e-5;  // a run's ranks spin too, before they sleep
  std::unique_lock<std::mutex> lock(mutex_);
  const int64_t all = (come_++ / ranks_ + 1) * ranks_;
  if (come_ == all) {
    changed_.notify_all();
  }
  for (const double end_s = monotonic_s() + kSpinS; come_ < all && monotonic_s() < end_s;) {
    lock.unlock();
    std::this_thread::yield();
    lock.lock();
  }
  while (come_ < all && !done_) {
    changed_.wait_for(lock, kLook);
  }
  return come_ >= all;
}

Passes::Passes(const ProfileRequest& request, const std::vector<int>& layers, at::Device device)
    : request_(request),
      device_(device),
      now_s_(request.takes_processor_time || takes_turns(request, device) ? thread_cpu_s
                                                                          : monotonic_s),
      last_users_(find_last_users(*request.model)) {
  for (const int l : layers) {
    // Weights that it shares with another layer are a copy here: times and bytes are the same.
    Part part{l, Stage(*request.model, std::vector<int>{l}, {}, device, request.train.precision)};
    part.buffers = part.stage.new_buffers();
    part.weights = part.stage.new_flat();
    part.stage.initialize(part.weights, 1);
    part.weight_views = part.stage.views(part.weights);
    parts_.push_back(std::move(part));
  }
}

Tensors Passes::forward(Part& part, const Activations& activations) const {
  LossSums sums;
  return part.stage.forward(
      {.training = true, .buffers = part.buffers, .method_data = activations.batch().method_data},
      activations.inputs_of(part.stage), part.weight_views, activations.batch().target, part.stash,
      sums);
}

// A saved tensor that an earlier layer saved too is counted there.
std::vector<std::string> Passes::survey(Activations& activations, Tensors& stashed,
                                        std::span<LayerProfile> layers) {
  std::vector<std::string> calls;
  for (std::size_t l = 0; l < parts_.size(); ++l) {
    Part& part = parts_[l];
    const OperatorWatch watch;
    const Tensors outputs = forward(part, activations);
    calls.push_back(watch.calls());
    Stash stash = std::exchange(part.stash, {});
    std::erase_if(stash.saved.front(), [this](const at::Tensor& saved) {
      return is_view_of_constant(*request_.model, saved);
    });
    const int64_t own_bytes = count_new(stash.saved, stashed);
    layers[l].parameter_bytes = bytes_of(part.weights);
    for (const Tensors& of_layer : part.weight_views) {
      for (const at::Tensor& weight : of_layer) {
        layers[l].largest_weight_bytes = std::max(layers[l].largest_weight_bytes, bytes_of(weight));
      }
    }
    layers[l].output_bytes = bytes_of(outputs);
    layers[l].stash_bytes = own_bytes + bytes_of(stash.loss_gradients);
    layers[l].shared_stash_bytes = bytes_of(stash.saved.front()) - own_bytes;
    activations.add(part.stage, outputs);
    activations.drop_used(part.layer, last_users_);
    const Tensors alive = activations.tensors();
    std::erase_if(stashed, [&](const at::Tensor& each) { return !has_tensor_at(alive, each); });
  }
  return calls;
}

void Passes::prepare_backward(Part& part) const {
  part.sums = part.stage.new_flat();
  part.sum_views = part.stage.views(part.sums);
  if (part.stage.flat_elements() > 0) {
    // Beyond the caches, an elementwise update's time is proportional to its size.
    constexpr int64_t kMostUpdatedElements = 6 << 20;
    FlatLayout layout = flat_layout(part.stage);
    if (layout.elements > kMostUpdatedElements && device_.is_cpu() &&
        !updates_whole_matrices(request_.train)) {
      layout = {.elements = kMostUpdatedElements,
                .offsets = {0},
                .store = layout.store,
                .names = {layout.names.front()}};
    }
    part.updated_elements = layout.elements;
    part.optimizer = make_optimizer(request_.train, std::move(layout));
  }
}

std::vector<BorderGradient> Passes::later_gradients(const Part& part,
                                                    const Tensors& outputs) const {
  std::vector<BorderGradient> gradients;
  const int user = last_users_[static_cast<std::size_t>(part.layer)];
  for (std::size_t k = 0; user > parts_.back().layer && k < outputs.size(); ++k) {
    if (part.stage.outputs()[k].needs_gradient) {
      gradients.push_back({static_cast<int>(k), user, stand_in_gradient(outputs[k])});
    }
  }
  return gradients;
}

double Passes::step(Activations activations, UpdateBarrier& meeting, const Observer& observe) {
  if (!meeting.wait()) {
    return 0;
  }
  const int64_t samples = activations.batch().samples();
  const bool has_replicas = request_.busy_ranks > 1 && device_.is_cpu() && now_s_ == monotonic_s;
  std::optional<SyncBatchNormGuard> replicas;  // which meet in every batch norm
  if (has_replicas && request_.timed) {
    replicas.emplace([&meeting](const at::Tensor& own) {
      meeting.wait();
      return Tensors{own};
    });
  }
  for (std::size_t l = 0; l < parts_.size(); ++l) {
    Part& part = parts_[l];
    Tensors outputs;
    observe(l, &LayerTimes::forward, [&] { outputs = forward(part, activations); });
    if (!part.sums.defined()) {
      prepare_backward(part);
    }
    if (!part.from_later.contains(samples)) {
      part.from_later[samples] = later_gradients(part, outputs);
    }
    activations.add(part.stage, outputs);
    activations.drop_used(part.layer, last_users_);
  }
  backward(samples, observe);
  const double end_s = monotonic_s();
  meeting.wait();
  const double waited_s = has_replicas ? monotonic_s() - end_s : 0;
  for (std::size_t l = 0; l < parts_.size(); ++l) {
    if (Part& part = parts_[l]; part.optimizer != nullptr) {
      observe(l, &LayerTimes::update, [&] { update(part); });
    }
  }
  return waited_s;
}

// A run reads the gradient once before it applies it, to check it or for its norm.
void Passes::update(Part& part) const {
  at::Tensor weights = part.weights.narrow(0, 0, part.updated_elements);
  at::Tensor sums = part.sums.narrow(0, 0, part.updated_elements);
  if (device_.is_cpu()) {
    find_nonfinite(sums, {0, sums.numel()});
  }
  part.optimizer->update(
      weights, weights, sums,
      {.samples = static_cast<double>(request_.samples), .lr = request_.train.lr});
}

void Passes::backward(int64_t samples, const Observer& observe) {
  // Per layer, the gradients that its users sent back: the last user's first.
  std::vector<std::vector<BorderGradient>> back;
  for (const Part& part : parts_) {
    back.push_back(part.from_later.at(samples));
  }
  for (std::size_t l = parts_.size(); l-- > 0;) {
    Part& part = parts_[l];
    std::ranges::reverse(back[l]);
    Tensors own;
    observe(l, &LayerTimes::input_gradient,
            [&] { own = part.stage.backward_input(part.stash, part.weight_views, back[l]); });
    observe(l, &LayerTimes::weight_gradient,
            [&] { part.stage.backward_weight({&part.stash}, part.sum_views); });
    back[l].clear();
    for (std::size_t k = 0; k < own.size(); ++k) {
      const Border& border = part.stage.inputs()[k];
      if (own[k].defined() && border.producer >= parts_.front().layer) {
        back[static_cast<std::size_t>(border.producer - parts_.front().layer)].push_back(
            {border.output, part.layer, std::move(own[k])});
      }
    }
  }
}

// The weight gradient's temporaries are added to those of the other passes, so that with_samples()
// finds both the part that grows with the samples and the part that does not.
std::vector<LayerTimes> Passes::count_bytes(const Activations& inputs, UpdateBarrier& meeting,
                                            std::span<LayerProfile> layers) {
  Tensors kept;
  std::vector<LayerTimes> times(parts_.size());
  const double each_launch_s =
      request_.timed || device_.is_cpu() ? measure_launch_s(device_) : kFixedLaunchS;
  step(inputs, meeting, [&](std::size_t l, Phase phase, const std::function<void()>& work) {
    OperatorWatch watch;
    (times[l].*phase).push_back(time_phase(l, phase, work));
    if (phase != &LayerTimes::update) {
      layers[l].launch_s += each_launch_s * static_cast<double>(watch.num_launches());
    }
    int64_t& workspace = layers[l].workspace_bytes;
    if (phase == &LayerTimes::weight_gradient) {
      workspace += watch.temporary_bytes();
    } else if (phase != &LayerTimes::update) {
      workspace = std::max(workspace, watch.temporary_bytes());
    }
    if (phase == &LayerTimes::input_gradient) {
      layers[l].kept_bytes = count_new(parts_[l].stash.kept, kept);
    }
  });
  return times;
}

double Passes::time_phase(std::size_t l, Phase phase, const std::function<void()>& work) const {
  synchronize(device_);
  const double begin_s = now_s_();
  work();
  synchronize(device_);
  const double seconds = now_s_() - begin_s;
  if (phase != &LayerTimes::update) {
    return seconds;
  }
  return seconds * static_cast<double>(parts_[l].weights.numel()) /
         static_cast<double>(parts_[l].updated_elements);
}

void Passes::run(const Activations& inputs, UpdateBarrier& meeting,
                 std::vector<LayerTimes>* times) {
  std::vector<std::vector<double>*> timed;  // of the passes, each with a new last time
  double total_s = 0;
  const double waited_s =
      step(inputs, meeting, [&](std::size_t l, Phase phase, const std::function<void()>& work) {
        const double seconds = time_phase(l, phase, work);
        if (times != nullptr) {
          ((*times)[l].*phase).push_back(seconds);
        }
        if (times != nullptr && phase != &LayerTimes::update) {
          timed.push_back(&((*times)[l].*phase));
          total_s += seconds;
        }
      });
  for (std::vector<double>* each : timed) {  // a step takes as long as its slowest rank
    each->back() *= total_s > 0 ? 1 + waited_s / total_s : 1;
  }
}

}  // namespace millrace::internal
