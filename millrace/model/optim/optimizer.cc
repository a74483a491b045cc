#include "millrace/model/optim/optimizer.h"

#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/model/intra_op.h"

namespace millrace {

namespace builtin_optimizers {
#define OPTIMIZER(name, symbol, text, keys, state) \
  std::unique_ptr<Optimizer> symbol(const TrainConfig& config, FlatLayout layout);
#include "millrace/model/optim/builtin.def"
#undef OPTIMIZER
}  // namespace builtin_optimizers

namespace {

Hyperparameters overridden(const Hyperparameters& base, const OptimizerSettings& settings) {
  return {.lr = settings.lr.value_or(base.lr),
          .momentum = settings.momentum.value_or(base.momentum),
          .weight_decay = settings.weight_decay.value_or(base.weight_decay),
          .beta1 = settings.beta1.value_or(base.beta1),
          .beta2 = settings.beta2.value_or(base.beta2),
          .epsilon = settings.epsilon.value_or(base.epsilon),
          .alpha = settings.alpha.value_or(base.alpha),
          .nesterov = settings.nesterov.value_or(base.nesterov),
          .centered = settings.centered.value_or(base.centered),
          .match_rms_adamw = settings.match_rms_adamw.value_or(base.match_rms_adamw)};
}

// Settings that arrive with an update have not passed the checks of the configuration.
void check_ranges(const OptimizerSettings& settings, std::size_t group) {
  const auto check = [group](const char* key, std::optional<double> value,
                             OptimizerKey::Range range) {
    if (value && !in_range(*value, range)) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("expected {}, found {}", to_string(range), *value))
          .at_key(fmt::format("train.groups[{}].{}", group, key));
    }
  };
  check("lr", settings.lr, OptimizerKey::Range::kZeroOrMore);
  for (const OptimizerKey& key : optimizer_keys()) {
    if (key.group_member != nullptr) {
      check(key.name, settings.*key.group_member, key.range);
    }
  }
}

}  // namespace

FlatLayout flat_layout(const Stage& stage) {
  FlatLayout layout{.elements = stage.flat_elements(), .offsets = {}, .store = stage.store()};
  for (const ParameterSlot& slot : stage.slots()) {
    layout.offsets.push_back(slot.offset);
    layout.names.push_back(slot.name);
  }
  layout.matrices = matrix_shapes(stage);
  return layout;
}

Optimizer::Optimizer(const TrainConfig& config, FlatLayout layout)
    : layout_(std::move(layout)),
      defaults_{.lr = config.lr,
                .momentum = config.momentum.value_or(0),
                .weight_decay = config.weight_decay.value_or(0),
                .beta1 = config.beta1.value_or(0),
                .beta2 = config.beta2.value_or(0),
                .epsilon = config.epsilon.value_or(0),
                .alpha = config.alpha.value_or(0),
                .nesterov = config.nesterov.value_or(false),
                .centered = config.centered.value_or(false),
                .match_rms_adamw = config.match_rms_adamw.value_or(false)},
      group_of_(groups_of(config, layout_.names)) {
  MILLRACE_CHECK(layout_.store.dtype() == at::kFloat || layout_.store.dtype() == at::kDouble,
                 "optimizers support only float32 and float64");
  MILLRACE_CHECK(layout_.names.empty() || layout_.names.size() == layout_.offsets.size(),
                 "a layout names all of its parameters or none");
  group_of_.resize(layout_.offsets.size(), -1);
  for (const ParameterGroup& group : config.groups) {
    groups_.push_back(group.settings);
  }
}

at::Tensor Optimizer::add_state(const char* name) {
  state_.push_back({name, layout_.borrows_state ? layout_.store.empty(layout_.elements)
                                                : layout_.store.zeros(layout_.elements)});
  return state_.back().tensor;
}

void Optimizer::count_updates() {
  updates_ = at::zeros({static_cast<int64_t>(layout_.offsets.size())}, at::kDouble);
}

at::Tensor Optimizer::add_state_if(const char* name, const char* key, Condition needed) {
  const auto group_needs = [&](const OptimizerSettings& group) {
    return needed(overridden(defaults_, group));
  };
  if (needed(defaults_) || std::ranges::any_of(groups_, group_needs)) {
    return add_state(name);
  }
  omitted_.push_back({name, key, needed, layout_.store.empty(0)});
  return omitted_.back().tensor;
}

std::vector<std::string> Optimizer::omitted_state() const {
  std::vector<std::string> names;
  for (const OmittedState& state : omitted_) {
    names.emplace_back(state.name);
  }
  return names;
}

void Optimizer::keep_state(const std::string& name) {
  const auto found = std::ranges::find(omitted_, name, &OmittedState::name);
  if (found != omitted_.end()) {
    found->tensor.set_data(layout_.store.zeros(layout_.elements));  // the subclass's handle follows
    state_.push_back({name, found->tensor});
    omitted_.erase(found);
  }
}

void Optimizer::keep_state_for(const std::vector<OptimizerSettings>& groups) {
  for (const OmittedState& state : std::vector(omitted_)) {
    if (std::ranges::any_of(groups, [&](const OptimizerSettings& group) {
          return state.needed(overridden(defaults_, group));
        })) {
      keep_state(state.name);
    }
  }
  settings_for({.groups = &groups});
}

std::vector<Hyperparameters> Optimizer::settings_for(const UpdateFactors& factors) const {
  const bool has_overrides = factors.groups != nullptr && !factors.groups->empty();
  if (has_overrides && factors.groups->size() != groups_.size()) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("expected settings for {}, found {}; groups cannot be "
                    "added or removed during training",
                    counted(std::ssize(groups_), "parameter group"), factors.groups->size()))
        .at_key("train.groups");
  }
  Hyperparameters ungrouped = defaults_;
  ungrouped.lr = factors.lr;
  std::vector<Hyperparameters> all = {ungrouped};
  for (std::size_t g = 0; g < groups_.size(); ++g) {
    Hyperparameters settings = overridden(ungrouped, groups_[g]);
    if (groups_[g].lr) {
      settings.lr = factors.lr * *groups_[g].lr / defaults_.lr;
    }
    if (has_overrides) {
      check_ranges((*factors.groups)[g], g);
      settings = overridden(settings, (*factors.groups)[g]);
    }
    for (const OmittedState& state : omitted_) {
      if (state.needed(settings)) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("{0} was turned on during training, but the optimizer was created "
                                "without it and has no `{1}` state; set {0} before training starts",
                                state.key, state.name))
            .at_key(fmt::format("train.groups[{}].{}", g, state.key));
      }
    }
    all.push_back(settings);
  }
  return all;
}

void Optimizer::begin_update(const UpdateFactors& factors) {
  MILLRACE_CHECK(factors.samples > 0, "an optimizer step requires a positive sample count");
  MILLRACE_CHECK(layout_.store.device().is_cpu(), "an update in parts requires the CPU");
  settings_ = settings_for(factors);
  factors_ = factors;
  factors_.groups = nullptr;
  if (updates_.defined()) {
    double* ages = updates_.data_ptr<double>();
    for (std::size_t p = 0; p < layout_.offsets.size(); ++p) {
      ages[p] += 1;
    }
  }
}

template <typename T>
void Optimizer::update_parameters(const at::Tensor& current, at::Tensor& target,
                                  at::Tensor& gradient_sum, ShardRange range,
                                  at::IntArrayRef whole_offsets) {
  const std::vector<int64_t>& offsets = layout_.offsets;
  const double* ages = updates_.defined() ? updates_.data_ptr<double>() : nullptr;
  const auto num_begun =
      static_cast<std::size_t>(std::ranges::upper_bound(offsets, range.begin) - offsets.begin());
  for (std::size_t p = num_begun > 0 ? num_begun - 1 : 0;
       p < offsets.size() && offsets[p] < range.end; ++p) {
    if (is_matrix(p)) {
      continue;
    }
    const int64_t begin = std::max(offsets[p], range.begin);
    const int64_t end = p + 1 < offsets.size() ? std::min(offsets[p + 1], range.end) : range.end;
    const auto start_in = [&](const at::Tensor& buffer) {
      return buffer.data_ptr<T>() +
             (buffer.numel() > layout_.elements ? whole_offsets[p] + begin - offsets[p] : begin);
    };
    update_parameter(ParameterUpdate<T>{.current = start_in(current),
                                        .target = start_in(target),
                                        .gradient = start_in(gradient_sum),
                                        .offset = begin,
                                        .count = end - begin,
                                        .samples = static_cast<T>(factors_.samples),
                                        .clip = static_cast<T>(factors_.clip),
                                        .kept = static_cast<T>(factors_.delta_only ? 0 : 1),
                                        .age = ages != nullptr ? ages[p] : 0,
                                        .settings = settings_[group_of_[p] + 1]});
  }
}

void Optimizer::update_on_host(const at::Tensor& current, at::Tensor& target,
                               at::Tensor& gradient_sum, ShardRange range,
                               at::IntArrayRef whole_offsets) {
  parallel_ranges(range.end - range.begin, 1, [&](int64_t begin, int64_t end) {
    const ShardRange part{range.begin + begin, range.begin + end};
    if (layout_.store.dtype() == at::kDouble) {
      update_parameters<double>(current, target, gradient_sum, part, whole_offsets);
    } else {
      update_parameters<float>(current, target, gradient_sum, part, whole_offsets);
    }
  });
}

void Optimizer::update_range(const at::Tensor& current, at::Tensor& target,
                             at::Tensor& gradient_sum, ShardRange range) {
  MILLRACE_CHECK(!settings_.empty(), "update_range() requires begin_update()");
  MILLRACE_CHECK(is_matrix_.empty(), "matrices cannot be updated in parts");
  MILLRACE_CHECK(current.numel() == layout_.elements && target.numel() == layout_.elements &&
                 gradient_sum.numel() == layout_.elements);
  MILLRACE_CHECK(0 <= range.begin && range.begin <= range.end && range.end <= layout_.elements);
  update_on_host(current, target, gradient_sum, range, layout_.offsets);
}

void Optimizer::update(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
                       const UpdateFactors& factors) {
  MILLRACE_CHECK(current.numel() == layout_.elements && target.numel() == layout_.elements &&
                 gradient_sum.numel() == layout_.elements);
  update(current, target, gradient_sum, factors, layout_.offsets);
}

void Optimizer::update(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
                       const UpdateFactors& factors, at::IntArrayRef whole_offsets) {
  MILLRACE_CHECK(factors.samples > 0, "an optimizer step requires a positive sample count");
  MILLRACE_CHECK(whole_offsets.size() == layout_.offsets.size() &&
                 std::min({current.numel(), target.numel(), gradient_sum.numel()}) >=
                     layout_.elements);
  MILLRACE_CHECK(!factors.found_inf.defined() || (skips_on_device() && !factors.delta_only));
  if (layout_.store.device().is_cpu()) {
    begin_update(factors);
    update_on_host(current, target, gradient_sum, {0, layout_.elements}, whole_offsets);
  } else if (fused_kernel_ != nullptr && !factors.delta_only) {
    update_fused(current, target, gradient_sum, factors, whole_offsets);
  } else {
    update_on_device(current, target, gradient_sum, factors, whole_offsets);
  }
  if (!is_matrix_.empty()) {
    update_matrices(current, target, gradient_sum, factors);
  }
}

const std::vector<OptimizerEntry>& optimizers() {
  static const std::vector<OptimizerEntry> entries = {
#define OPTIMIZER(name, symbol, text, keys, state) \
  {name, text, keys, state, &builtin_optimizers::symbol},
#include "millrace/model/optim/builtin.def"
#undef OPTIMIZER
  };
  return entries;
}

std::unique_ptr<Optimizer> make_optimizer(const TrainConfig& config, FlatLayout layout) {
  std::vector<OptimizerText> texts;
  for (const OptimizerEntry& entry : optimizers()) {
    texts.push_back({entry.name, entry.keys});
  }
  TrainConfig settled = config;
  settle_optimizer(settled, texts);
  for (const OptimizerEntry& entry : optimizers()) {
    if (entry.name == settled.optimizer) {
      return entry.make(settled, std::move(layout));
    }
  }
  throw Error(ErrorCode::kInternal, "the configured optimizer is not registered");
}

OptimizerState optimizer_state(const TrainConfig& config) {
  const std::unique_ptr<Optimizer> probe = make_optimizer(config, {});
  OptimizerState state;
  for (const OptimizerBuffer& buffer : probe->state()) {
    state.buffers.push_back(buffer.name);
  }
  state.counts_updates = probe->updates().defined();
  state.omitted = probe->omitted_state();
  return state;
}

}  // namespace millrace
