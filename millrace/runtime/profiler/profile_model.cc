#include "millrace/runtime/profiler/profile_model.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <latch>
#include <map>
#include <set>
#include <span>
#include <string_view>
#include <typeinfo>
#include <utility>
#include <vector>

#include "millrace/base/heap.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/device.h"
#include "millrace/model/frozen_tensors.h"
#include "millrace/model/layer_groups.h"
#include "millrace/model/layer_splits.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/model/split.h"
#include "millrace/runtime/profiler/internal/busy_ranks.h"
#include "millrace/runtime/profiler/internal/measure_group.h"
#include "millrace/runtime/profiler/internal/measure_shared_update.h"
#include "millrace/runtime/profiler/internal/passes.h"
#include "millrace/runtime/profiler/measure_peak.h"
#include "millrace/runtime/profiler/padded_samples.h"
#include "millrace/runtime/stage/pooled_tensors.h"

namespace millrace {
namespace {

// Whether shapes and operators decide what the layer costs. A user's code can do any work beside
// its operators, so each such layer is measured.
bool has_known_cost(const Layer& layer) {
  static const std::set<std::string_view> kKinds = {
      "add",        "attention", "batch_norm2d", "conv2d",     "converted",
      "dropout",    "embedding", "flatten",      "gelu",       "global_average_pool",
      "layer_norm", "linear",    "lstm",         "max_pool2d", "position_embedding",
      "relu",       "tanh",      "subtract"};
  return layer.has_known_cost() || kKinds.contains(layer.kind());
}

// All that measure_group() fills in.
void copy_measured(const LayerProfile& from, LayerProfile& to) {
  for (const auto seconds :
       {&LayerProfile::forward_s, &LayerProfile::input_gradient_s, &LayerProfile::weight_gradient_s,
        &LayerProfile::update_s, &LayerProfile::forward_spread_s,
        &LayerProfile::input_gradient_spread_s, &LayerProfile::weight_gradient_spread_s,
        &LayerProfile::launch_s, &LayerProfile::fixed_share}) {
    to.*seconds = from.*seconds;
  }
  to.kept_bytes = from.kept_bytes;
  to.workspace_bytes = from.workspace_bytes;
}

Batch profiled_samples(const ProfileRequest& request) {
  if (request.make_batch) {
    return request.make_batch(request.samples);
  }
  std::vector<int64_t> indices(static_cast<std::size_t>(request.samples));
  for (std::size_t i = 0; i < indices.size(); ++i) {
    indices[i] = request.indices.empty() ? static_cast<int64_t>(i) % request.dataset->size()
                                         : request.indices.at(i);
  }
  const std::vector<int64_t> lengths =
      unmasked_lengths(*request.model, *request.dataset, request.train.batch);
  if (request.indices.empty() && request.samples < std::ssize(lengths)) {
    indices = typical_samples(lengths, request.samples);
  }
  const Model& model = *request.model;
  const Batch rows = request.dataset->get(indices.data(), request.samples, model.dtype());
  if (model.converted == nullptr || model.loss == nullptr) {
    return microbatch_of(model, rows, 0, request.samples);
  }
  // Guards concern whole batches, and these rows stand for a part of one.
  const BatchSignature& signature = model.converted->signature;
  return signature.microbatch_of_rows(rows, signature.statistics_of(rows), request.samples);
}

// Returns the model's inputs for the request's samples, and then for its fewer samples, if any.
std::vector<Activations> first_activations(ProfileRequest request) {
  std::vector activations = {Activations(profiled_samples(request))};
  if (request.timed && request.fewer_samples > 0) {
    MILLRACE_CHECK(request.busy_ranks == 1 && request.fewer_samples < request.samples);
    request.samples = request.fewer_samples;
    activations.emplace_back(profiled_samples(request));
  }
  return activations;
}

// Goes through the model group by group. A forward gives the next group real inputs and shows what
// each layer computes; only a group with a new computation is then trained and timed.
class LayerProfiler {
 public:
  explicit LayerProfiler(const ProfileRequest& request)
      : request_(request),
        model_(*request.model),
        outputs_(layer_outputs(model_)),
        pools_(static_cast<std::size_t>(request.busy_ranks)),
        activations_(first_activations(request)) {
    std::vector<int64_t> bytes;
    for (int l = 0; l < std::ssize(model_.layers); ++l) {
      needs_input_gradient_.push_back(std::ranges::any_of(
          model_.inputs_of(l), [this](int from) { return gets_gradient(from); }));
      layers_.push_back(described(l));
      count_frozen_bytes(*model_.layers[static_cast<std::size_t>(l)], layers_.back());
      keys_.push_back(static_key(l));
      bytes.push_back(std::max(training_bytes(l), bytes_for_work(l)));
    }
    groups_ = group_layers(bytes, request.group_bytes);
  }

  std::vector<LayerProfile> run() {
    ProfileRequest of_group = request_;
    const double share = 1.0 / static_cast<double>(num_distinct_groups());
    of_group.seconds *= share;
    of_group.limit_s *= share;
    for (std::size_t g = 0; g < groups_.size(); ++g) {
      of_group.progress = [this, g](double fraction) {
        if (request_.progress) {
          request_.progress((static_cast<double>(g) + fraction) /
                            static_cast<double>(groups_.size()));
        }
      };
      if (!repeat_large_layer(groups_[g])) {
        profile_group(of_group, groups_[g]);
      }
      release_mapped_memory();  // frozen weights that the group has read
      release_cached_memory(compute_device(request_.train.device, request_.place));
      of_group.progress(1);
    }
    for (std::size_t l = 0; l < layers_.size(); ++l) {
      if (!needs_input_gradient_[l]) {  // what was measured there is no work
        layers_[l].input_gradient_s = layers_[l].input_gradient_spread_s = 0;
      }
      if (request_.timed) {
        layers_[l].launch_s = std::min(layers_[l].launch_s, layers_[l].compute_s());
      }
    }
    return std::move(layers_);
  }

 private:
  bool gets_gradient(int producer) const {
    const auto l = static_cast<std::size_t>(producer);
    return producer != kModelInput && !model_.layers[l]->has_local_loss() &&
           std::ranges::any_of(outputs_[l], &TensorSpec::has_gradient) &&
           (needs_input_gradient_[l] || !model_.layers[l]->parameters().empty() ||
            !model_.layers[l]->borrowed().empty());
  }

  // What follows from shapes. Each half of the backward that exists costs as much as the forward.
  LayerProfile described(int index) const {
    const auto l = static_cast<std::size_t>(index);
    const Layer& of = *model_.layers[l];
    const TensorSpecs inputs = layer_inputs(model_, outputs_, index);
    LayerProfile layer;
    layer.name = of.name();
    layer.kind = of.kind();
    layer.most_parts = most_parts(model_, of);
    layer.tiles = profile_tiles(model_, outputs_, index);
    layer.input_shape = inputs.front().sample_shape;
    layer.output_shape = outputs_[l].front().sample_shape;
    const std::vector<ParameterSpec> own = of.parameters();
    const std::vector<BorrowedParameter> borrowed = of.borrowed();
    if (!own.empty()) {
      layer.weight_shape = own.front().shape;
    } else if (!borrowed.empty()) {
      layer.weight_shape = borrowed.front().shape;
    }
    layer.forward_flops = of.forward_flops(inputs) * static_cast<double>(request_.samples);
    layer.input_gradient_flops = needs_input_gradient_[l] ? layer.forward_flops : 0;
    layer.weight_gradient_flops = own.empty() && borrowed.empty() ? 0 : layer.forward_flops;
    return layer;
  }

  void count_frozen_bytes(const Layer& layer, LayerProfile& profile) {
    std::map<std::string, int64_t> shared;
    for (const FrozenTensor& frozen : frozen_tensors(layer)) {
      profile.frozen_bytes += frozen.bytes;
      const auto [first, is_new] =
          first_readers_.try_emplace(frozen.stored.unsafeGetTensorImpl(), profile.name);
      if (!is_new) {
        shared[first->second] += frozen.bytes;
      }
    }
    for (const auto& [first_reader, bytes] : shared) {
      profile.shared_frozen.push_back({first_reader, bytes});
    }
  }

  // What two identical layers have in common before they have run.
  std::string static_key(int index) const {
    const auto l = static_cast<std::size_t>(index);
    const Layer& layer = *model_.layers[l];
    if (!has_known_cost(layer) || l + 1 == model_.layers.size()) {  // the last includes the loss
      return fmt::format("layer {};", l);
    }
    std::string key = fmt::format("{} {} {} {:d}", layer.kind(), typeid(layer).name(),
                                  layers_[l].forward_flops, bool{needs_input_gradient_[l]});
    for (const TensorSpecs& specs : {layer_inputs(model_, outputs_, index), outputs_[l]}) {
      for (const TensorSpec& spec : specs) {
        key += fmt::format(" {} {:d}", to_string(spec), spec.has_gradient);
      }
      key += ';';
    }
    const auto add_shapes = [&key](const auto& specs) {
      for (const auto& spec : specs) {
        key += fmt::format("[{}]", fmt::join(spec.shape, ","));
      }
      key += ';';
    };
    add_shapes(layer.parameters());
    add_shapes(layer.borrowed());
    add_shapes(layer.buffers());
    return key;
  }

  // Weights, gradients, optimizer state and outputs. A pass may copy or cast the frozen weights.
  int64_t training_bytes(int index) const {
    const auto l = static_cast<std::size_t>(index);
    int64_t bytes =
        layers_[l].frozen_bytes + weight_bytes(*model_.layers[l], model_.dtype()) *
                                      (2 + std::ssize(optimizer_state(request_.train).buffers));
    for (const TensorSpec& output : outputs_[l]) {
      bytes += output.sample_bytes() * request_.samples;
    }
    return bytes;
  }

  // A converted layer's size does not show its inner activations. One with this
  // much work fills a group, so that its twins are not timed with it.
  int64_t bytes_for_work(int index) const {
    constexpr double kGroupFlops = 5e8;
    const double flops =
        model_.converted == nullptr ? 0 : layers_[static_cast<std::size_t>(index)].forward_flops;
    return static_cast<int64_t>(std::min(1.0, flops / kGroupFlops) *
                                static_cast<double>(request_.group_bytes));
  }

  // How many groups will be timed, as far as shapes tell.
  int num_distinct_groups() const {
    std::set<std::string> seen;
    int count = 0;
    for (const std::vector<int>& group : groups_) {
      const std::size_t before = seen.size();
      for (const int l : group) {
        seen.insert(keys_[static_cast<std::size_t>(l)]);
      }
      count += seen.size() > before ? 1 : 0;
    }
    return count;
  }

  // Gives a layer with large frozen weights the figures and outputs of the one before, if that has
  // the same shapes and was itself identical to an earlier one. Running it would read all weights.
  bool repeat_large_layer(const std::vector<int>& group) {
    const int index = group.front();
    const auto l = static_cast<std::size_t>(index);
    const auto is_near = [index](int from) { return from == index - 1 || from == kModelInput; };
    if (group.size() > 1 || l == 0 || layers_[l].frozen_bytes < request_.group_bytes ||
        layers_[l].frozen_bytes != layers_[l - 1].frozen_bytes ||
        keys_[l] != static_key(index - 1) || measured_.at(keys_[l - 1]) == l - 1 ||
        !std::ranges::all_of(model_.inputs_of(index), is_near)) {
      return false;
    }
    keys_[l] = keys_[l - 1];
    copy_measured(layers_[l - 1], layers_[l]);
    for (const auto bytes : {&LayerProfile::parameter_bytes, &LayerProfile::largest_weight_bytes,
                             &LayerProfile::output_bytes, &LayerProfile::stash_bytes,
                             &LayerProfile::shared_stash_bytes}) {
      layers_[l].*bytes = layers_[l - 1].*bytes;
    }
    for (Activations& each : activations_) {
      each.repeat(index - 1, index);
      each.drop_used(index, find_last_users(model_));
    }
    return true;
  }

  void profile_group(const ProfileRequest& request, const std::vector<int>& group) {
    const auto first = static_cast<std::size_t>(group.front());
    const std::span<LayerProfile> layers = std::span(layers_).subspan(first, group.size());
    const std::span<std::string> keys = std::span(keys_).subspan(first, group.size());
    const std::vector<Activations> inputs = activations_;
    const std::vector<std::string> calls = survey(group, layers);
    for (std::size_t l = 0; l < keys.size(); ++l) {
      keys[l] += calls[l];
    }
    if (!std::ranges::all_of(keys, [this](const auto& key) { return measured_.contains(key); })) {
      internal::measure_group(request, group, inputs, pools_, layers);
    }
    for (std::size_t l = 0; l < keys.size(); ++l) {
      const std::size_t twin = measured_.try_emplace(keys[l], first + l).first->second;
      if (twin < first) {
        copy_measured(layers_[twin], layers[l]);
      }
      for (const FrozenTensor& frozen : frozen_tensors(*model_.layers[first + l])) {
        release_pages(frozen.stored);
      }
    }
  }

  std::vector<std::string> survey(const std::vector<int>& group, std::span<LayerProfile> layers) {
    std::vector<std::string> calls;
    const auto forward = [&] {
      const PooledTensors pooled(&pools_.front());
      const DeviceStream stream(compute_device(request_.train.device, request_.place));
      stream.run([&] {
        internal::Passes passes(request_, group, stream.device());
        calls = passes.survey(activations_.front(), stashed_, layers);
        if (activations_.size() > 1) {
          Tensors stashed;
          std::vector<LayerProfile> unused(layers.size());
          passes.survey(activations_.back(), stashed, unused);
        }
      });
    };
    internal::run_among_busy(
        1, forward, {}, [] {}, request_.threads);
    return calls;
  }

  const ProfileRequest& request_;
  const Model& model_;
  const std::vector<TensorSpecs> outputs_;
  std::vector<BlockPool> pools_;  // by busy rank; each group reuses the pages of the one before
  std::vector<Activations> activations_;  // that the next group takes; see first_activations()
  Tensors stashed_;                       // those of the first that a layer has saved
  std::vector<bool> needs_input_gradient_;
  std::vector<LayerProfile> layers_;
  std::vector<std::string> keys_;  // equal for identical layers; complete after a layer's survey
  std::vector<std::vector<int>> groups_;
  std::map<std::string, std::size_t> measured_;                  // by key: the first such layer
  std::map<const c10::TensorImpl*, std::string> first_readers_;  // of each constant
};

// Only a heap's own thread can shrink it. New threads take over the heaps of those that have ended.
void return_memory_of_ended_threads(int threads) {
  std::latch trimmed(threads);
  const auto trim = [&trimmed] {
    return_freed_memory();
    trimmed.arrive_and_wait();  // or the next thread would get the same heap
  };
  internal::run_among_busy(
      threads, trim, trim, [&trimmed] { trimmed.count_down(); }, 1);
}

}  // namespace

Profile profile_model(const ProfileRequest& request) {
  MILLRACE_CHECK(request.model != nullptr && (request.dataset != nullptr || request.make_batch) &&
                 request.samples >= 1);
  check_model(*request.model);
  Profile profile;
  profile.layers = LayerProfiler(request).run();
  const std::vector<BlockProfile> blocks = profile_blocks(*request.model);
  for (std::size_t l = 0; l < blocks.size(); ++l) {
    profile.layers[l].block = blocks[l];
  }
  profile.model = request.model->name;
  profile.machine = request.machine;
  profile.dtype = request.model->dtype() == at::kDouble ? "float64" : "float32";
  profile.samples_per_microbatch = request.samples;
  profile.busy_ranks = request.busy_ranks;
  profile.threads = request.threads;
  if (request.timed && request.peak && request.train.device == "cpu") {
    constexpr double kPeakShare = 0.2;  // of the time that the layers had
    profile.peak_flops_per_s =
        request.threads * measure_gemm_flops_per_s(request.busy_ranks * request.threads,
                                                   request.model->dtype(),
                                                   kPeakShare * request.seconds);
  }
  profile.shared_update_ratio = internal::measure_shared_update_ratio(request, profile.layers);
  return_memory_of_ended_threads(request.busy_ranks * request.threads);
  return_freed_memory();
  profile.edges = request.model->edges();
  return profile;
}

}  // namespace millrace
