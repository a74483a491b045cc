#include "millrace/runtime/call/program.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <ranges>
#include <string_view>

#include "millrace/base/text.h"
#include "millrace/model/convert/converted.h"
#include "millrace/planning/collective/codec_monitor.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/pass_order.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/train/session/setup.h"

namespace millrace {
namespace {

std::map<int, at::Device> on_device_of_tensors(const Model& model, const std::vector<int>& ranks) {
  at::Device device = at::kCPU;
  for (const auto& [name, own] : model.converted->tensors) {
    device = own.value.is_cpu() ? device : own.value.device();
  }
  std::map<int, at::Device> devices;
  for (const int rank : ranks) {
    devices.emplace(rank, device);
  }
  return devices;
}

bool names_extensions(const std::string& manifest) {
  constexpr std::string_view kKey = R"("op":)";
  for (std::size_t at = manifest.find(kKey); at != std::string::npos;
       at = manifest.find(kKey, at + 1)) {
    const std::string_view op =
        std::string_view(manifest).substr(manifest.find('"', at + kKey.size()) + 1);
    if (!op.starts_with("aten::") && !op.starts_with("millrace::")) {
      return true;
    }
  }
  return false;
}

std::vector<FrozenTensor> streamed_tensors(const Stage& stage, const std::set<std::string>& names) {
  std::set<const c10::TensorImpl*> wanted;
  for (const auto& [name, own] : stage.model().converted->tensors) {
    if (names.contains(name)) {
      wanted.insert(own.value.unsafeGetTensorImpl());
    }
  }
  std::vector<FrozenTensor> streamed;
  for (int layer = 0; !wanted.empty() && layer < stage.num_layers(); ++layer) {
    for (const FrozenTensor& frozen : frozen_tensors(stage.layer(layer))) {
      if (wanted.contains(frozen.stored.unsafeGetTensorImpl())) {
        streamed.push_back(frozen);
      }
    }
  }
  return streamed;
}

std::vector<SharedWeight> with_sizes(std::vector<SharedWeight> weights, const Model& model) {
  for (SharedWeight& weight : weights) {
    const auto found = model.converted->tensors.find(weight.name);
    if (found == model.converted->tensors.end()) {
      throw Error(ErrorCode::kInvalidArgument, "the model has no tensor " + in_quotes(weight.name));
    }
    const int64_t elements = found->second.value.numel();
    weight.elements = weight.elements > 0 ? weight.elements : elements;
    if (weight.elements > elements - weight.begin) {
      throw Error(ErrorCode::kInvalidArgument, "a slice exceeds " + in_quotes(weight.name));
    }
    weight.element_bytes = static_cast<int64_t>(c10::elementSize(found->second.dtype));
    weight.dtype = static_cast<int>(found->second.dtype);
  }
  return weights;
}

}  // namespace

CallProgram::CallProgram(Model model, Plan plan, const std::vector<int>& local_ranks,
                         const CallOptions& options)
    : model_(std::move(model)), plan_(std::move(plan)), bound_(options.tensors) {
  MILLRACE_CHECK(model_.converted != nullptr);
  check_plan(plan_, model_.layer_names(), model_.edges());
  if (plan_.kernels) {
    model_.tuning.schedules = plan_.kernels->schedules;
    model_.tuning.products = plan_.kernels->products;
    model_.tuning.library_products = plan_.kernels->library_products;
  }
  const Schedule schedule = make_schedule(plan_.schedule, schedule_config(plan_));
  if (!schedule.flush || !schedule.operations.empty() || plan_.shard != Shard::kNothing ||
      (plan_.split_parts > 1 && !is_context_parallel(plan_.layer_splits, plan_.split_parts))) {
    throw Error(ErrorCode::kUnsupported,
                "stale weights, custom operations, ZeRO and tensor parallelism need Trainer")
        .at_key("parallel");
  }
  devices_ = options.devices.empty() ? on_device_of_tensors(model_, local_ranks) : options.devices;
  for (const auto& [rank, device] : devices_) {
    if (!device.is_cpu() && std::ranges::count(gpus_, device) == 0) {
      gpus_.push_back(device);
    }
  }
  skips_rows_ = gpus_.empty() && plan_.split_parts == 1 &&
                model_.converted->manifest.find(R"("millrace::live_rows")") != std::string::npos;
  has_extensions_ = names_extensions(model_.converted->manifest);
  schedule_ = lower(schedule, plan_, 1);

  const std::vector<std::vector<int>> layers = stage_layers(plan_, model_);
  make_codecs(options, layers);
  std::vector<SharedWeight> shared = with_sizes(options.shared_weights, model_);
  const bool allows_rings =
      options.gradient_codec == nullptr &&
      std::ranges::all_of(shared, [](const SharedWeight& each) { return each.element_bytes >= 4; });
  weight_buckets_ = make_weight_buckets(std::move(shared), plan_.bucket_bytes, allows_rings);
  gradient_codec_ = options.gradient_codec;
  const std::vector<int> stage_of_layer = stages_of_layers(plan_, model_);
  for (const int rank : local_ranks) {
    for (const int stage : plan_.stages_of_rank(rank)) {
      const ActionList& actions = schedule_.ranks[rank];
      const std::vector<int>& holders = plan_.stages[stage].ranks;
      const auto place = std::ranges::find(holders, rank);
      const int parts = plan_.split_parts;
      const int part = static_cast<int>(place - holders.begin()) % parts;
      CallStage& own =
          stages_[rank]
              .try_emplace(stage, model_, layers[stage], stage_of_layer,
                           StagePart{part, parts, nullptr, plan_.layer_splits}, device_of(rank))
              .first->second;
      if (parts > 1) {
        own.parts.assign(place - part, place - part + parts);
        own.part = part;
      }
      own.backward_follows = backward_follows_forward(actions, stage);
      own.streamed = streamed_tensors(own.stage, options.streamed);
      if (!own.streamed.empty()) {
        loading_streams_.try_emplace(rank, device_of(rank));
      }
      for (const Action& action : actions) {
        const bool is_own = action.kind == ActionKind::kForward && action.stage == stage;
        for (int64_t m = action.first; is_own && m <= action.last; ++m) {
          own.microbatches.insert(m);
        }
      }
    }
    if (stages_.contains(rank)) {
      ranks_.push_back(rank);
    }
  }
  MILLRACE_CHECK(gpus_.empty() || ranks_.size() <= gpus_.size());
  unbind();
}

void CallProgram::make_codecs(const CallOptions& options,
                              const std::vector<std::vector<int>>& layers) {
  if (!options.link_ratios.empty() && options.link_ratios.size() != model_.layers.size()) {
    throw Error(ErrorCode::kInvalidArgument, "expected one compression ratio for each layer");
  }
  LinkCodecs codecs;
  for (const StageLink& link : schedule_.links) {
    BoundaryCodec choice = options.boundary_codec;
    if (!options.link_ratios.empty()) {
      choice.ratio = options.link_ratios[layers[link.to].front()];
    }
    if (choice.compresses() && choice.ratio != 1) {
      codecs[link] = make_link_codec(choice);
    }
  }
  codecs_ = monitor_link_codecs(std::move(codecs), [this](const std::string& text) {
    const std::lock_guard lock(warning_mutex_);
    codec_warning_ = text;
  });
}

bool CallProgram::runs_microbatch(int64_t microbatch) const {
  return std::ranges::any_of(
      stages_ | std::views::values | std::views::join | std::views::values,
      [microbatch](const CallStage& stage) { return stage.microbatches.contains(microbatch); });
}

std::string CallProgram::codec_warning() const {
  const std::lock_guard lock(warning_mutex_);
  return codec_warning_;
}

// The layers share these tensor objects, so replacing their data reaches every graph.
CallProgram::Binding::Binding(const CallProgram& program, const StateDict& tensors)
    : program_(program) {
  const std::lock_guard lock(program.binding_mutex_);
  for (const auto& [name, own] : program.model_.converted->tensors) {
    if (program.bound_ && !program.bound_->contains(name)) {
      continue;
    }
    if (program.num_bindings_ > 0) {
      MILLRACE_CHECK(tensors.at(name).const_data_ptr() == own.value.const_data_ptr(),
                     "two calls that overlap have different tensors");
      continue;
    }
    const auto is_usable = [&program, first = own.value.device()](at::Device device) {
      return first.is_cpu() ? device.is_cpu() : std::ranges::count(program.gpus_, device) > 0;
    };
    const auto found = tensors.find(name);
    if (found == tensors.end() || found->second.scalar_type() != own.dtype ||
        !is_usable(found->second.device()) || !found->second.is_same_size(own.value) ||
        !found->second.is_contiguous()) {
      program.unbind();
      throw Error(ErrorCode::kInvalidArgument,
                  "the tensor " + in_quotes(name) + " is missing, or is not as it was converted");
    }
    own.value.set_data(found->second);
  }
  ++program.num_bindings_;
}

CallProgram::Binding::~Binding() {
  const std::lock_guard lock(program_.binding_mutex_);
  if (--program_.num_bindings_ == 0) {
    program_.unbind();
  }
}

void CallProgram::unbind() const {
  blanks_.resize(model_.converted->tensors.size());
  auto blank = blanks_.begin();
  for (const auto& [name, own] : model_.converted->tensors) {
    if (!blank->defined() || blank->device() != own.value.device()) {
      const at::TensorOptions options = own.value.options().dtype(own.dtype);
      // Nothing reads it, and on a device zeros would cost a kernel each.
      *blank = (own.value.is_cpu() ? at::zeros({}, options) : at::empty({}, options))
                   .expand(own.value.sizes());
    }
    own.value.set_data(*blank++);
  }
  for (const auto& [rank, stages] : stages_) {
    for (const auto& [index, own] : stages) {
      own.stage.store().release_constants();
    }
  }
}

}  // namespace millrace
