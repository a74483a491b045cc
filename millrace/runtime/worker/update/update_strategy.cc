#include "millrace/runtime/worker/update/update_strategy.h"

#include <cmath>
#include <optional>
#include <tuple>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/model/device.h"
#include "millrace/model/optim/clip.h"
#include "millrace/planning/rule/buckets.h"
#include "millrace/runtime/worker/update/early_update.h"
#include "millrace/runtime/worker/update/nonfinite.h"

namespace millrace::internal {
namespace {

// The optimizer call and the bookkeeping that all strategies share.
class UpdateBase : public UpdateStrategy {
 public:
  UpdateBase(HeldStage& held, SegmentContext& context)
      : held_(held), context_(context), observer_(context.segment().observer) {}

  // Replicas hold equal gradients, so only the first contributes.
  Tensors counted_gradients() override {
    return held_.replica == 0 ? held_.counted_gradients() : Tensors();
  }

  void check_gradient(const Action& action) override {
    check_ranges(pending_ranges(), context_.step_of(action.last));
  }

  bool runs_ahead() const override {
    return !context_.recovers() &&
           (!context_.stops_on_nonfinite() || held_.optimizer->skips_on_device());
  }

 protected:
  void check_ranges(const std::vector<ShardRange>& ranges, int64_t step) {
    const int64_t run_step = context_.segment().first_step + context_.feed_step(step);
    if (context_.setup().computes_on.is_cpu()) {
      for (const ShardRange range : ranges) {
        run_check(range, step,
                  [&] { check_.add(held_.reduced_gradient(range), range.begin, run_step); });
      }
      return;
    }
    const GradientCheck::Scan scan = check_.scan(ranges, runs_ahead());
    if (scan.starts.empty()) {
      return;
    }
    context_.read_later(
        scan.maxima, [this, ranges, starts = scan.starts, step, run_step](const at::Tensor& host) {
          for (const ShardRange range : ranges) {
            run_check(range, step, [&] { check_.inspect(host, starts, range, run_step); });
          }
        });
  }

  template <typename Check>
  void run_check(ShardRange range, int64_t step, const Check& check) {
    try {
      check();
    } catch (const Error&) {
      context_.fail(step);
      held_.reduced_gradient(range).zero_();
    }
  }

  // Makes the update of a REDUCE or STEP, shifted by `step_offset` steps, the current one.
  void select_update(const Action& action, int64_t step_offset = 0) {
    last_step_ = context_.step_of(action.last) + step_offset;
    std::tie(update_, groups_) = context_.describe_update(
        held_.index, context_.step_of(action.first) + step_offset, last_step_);
    if (!groups_.empty() && !context_.segment().keeps_gradients) {
      held_.optimizer->keep_state_for(groups_);
    }
  }

  // Whether parts of the gradient may be applied before all of it is reduced. The norm, a sum over
  // stages and an observer need the whole gradient first.
  bool may_fuse() const {
    const WorkerSetup& setup = context_.setup();
    return setup.fuses_updates && observer_ == nullptr && !needs_gradient_norm(setup.train) &&
           !may_tie_stages(setup) && !context_.segment().keeps_gradients;
  }

  UpdateFactors update_factors(double samples, bool delta_only) const {
    return {.samples = samples * context_.update_factor(),
            .lr = update_.lr,
            .clip = context_.clip(),
            .delta_only = delta_only,
            .groups = &groups_,
            .found_inf = check_.found_inf()};
  }

  // Fault injection for `verify --break scale`: divides elements [begin, end) a second time.
  void inject_scale_fault(const at::Tensor& gradient, int64_t begin, int64_t end) const {
    if (context_.setup().divide_twice) {
      gradient.narrow(0, begin, end - begin).div_(update_.samples);
    }
  }

  void run_optimizer(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient,
                     double samples, bool delta_only) {
    if (samples == 0) {  // a round past the end of a stream
      delta_only ? target.zero_() : target.copy_(current);
      return;
    }
    if (observer_ != nullptr) {
      const int64_t segment_step = update_.step - context_.segment().first_step;
      const at::Tensor gradient_sum = on_host(full(gradient));
      observer_->before_update(held_.index, held_.place, segment_step, gradient_sum, samples,
                               on_host(full(current)));
    }
    if (skips()) {
      delta_only ? target.zero_() : target.copy_(current);
      gradient.zero_();
      return;
    }
    if (context_.segment().keeps_gradients) {
      target.copy_(current);
      gradient.div_(samples * context_.update_factor() / context_.clip());
      return;
    }
    optimize(current, target, gradient, update_factors(samples, delta_only));
  }

  // Publishes the new weight version and the deferred batch norm statistics.
  void commit(const Action& action) {
    held_.versions.made(action.version);
    if (context_.ends_aggregation_interval(action)) {
      held_.versions.aggregate();
    }
    if (!held_.accumulators.empty()) {
      held_.stage.commit(held_.accumulators, held_.buffers);
    }
    if (observer_ != nullptr) {
      observer_->after_update(held_.index, held_.place, context_.step_of(action.last),
                              on_host(full(weights())));
    }
  }

  virtual bool skips() const { return context_.skips(); }
  // What this rank still has to update in the current step.
  virtual std::vector<ShardRange> pending_ranges() const { return held_.updated_ranges(); }
  // The newest weights that this rank updates.
  virtual at::Tensor weights() { return held_.versions.newest(); }
  // For the observer: the stage's whole buffer, given this rank's share of it.
  virtual at::Tensor full(const at::Tensor& share) { return share; }
  virtual void optimize(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient,
                        const UpdateFactors& factors) {
    held_.optimizer->update(current, target, gradient, factors);
  }

  HeldStage& held_;
  SegmentContext& context_;
  Update update_;          // the current update, or the last one
  int64_t last_step_ = 0;  // of the segment that it applies
  GradientCheck check_{held_};

 private:
  UpdateObserver* observer_;
  std::vector<OptimizerSettings> groups_;  // of `update_`
};

class LocalUpdate final : public UpdateBase {
 public:
  using UpdateBase::UpdateBase;

  Transfer step(const Action& action) override {
    const at::Tensor current = weights();
    at::Tensor& target = held_.versions.buffer_for(action.version);
    select_update(action);
    inject_scale_fault(held_.gradient, 0, held_.gradient.numel());
    run_optimizer(current, target, held_.gradient, update_.samples, false);
    commit(action);
    return {};
  }

 private:
  bool skips() const override { return context_.skips() || context_.has_failed(last_step_); }
};

class ReplicatedUpdate final : public UpdateBase {
 public:
  ReplicatedUpdate(HeldStage& held, SegmentContext& context)
      : UpdateBase(held, context),
        exchange_(*held.exchange),
        // An emulated device has no per-layer timing to overlap with.
        overlaps_(exchange_.traits().overlaps && !context.setup().device),
        // Stages that had to agree before their reductions could not overlap these.
        updates_early_(overlaps_ &&
                       updates_by_bucket(context.setup().rule, context.setup().rule_options,
                                         context.setup().buckets.bytes) &&
                       may_fuse() &&
                       (!context.segment().atomic || context.setup().stage_replicas.size() == 1)),
        checks_own_(!exchange_.traits().sums_gradients ||
                    (updates_early_ && context.segment().atomic)),
        reduce_after_(context.num_list_indices()) {
    int64_t last_backward = kNone;
    for (const Action& action : context.actions()) {
      if (action.stage != held.index) {
        continue;
      }
      if (action.kind == ActionKind::kBackward || action.kind == ActionKind::kWeightGradient) {
        last_backward = action.last;
      } else if (action.kind == ActionKind::kReduce && last_backward != kNone) {
        reduce_after_[static_cast<std::size_t>(last_backward)] = &action;
      }
    }
  }

  void begin_segment() override { exchange_.begin(held_.versions.newest()); }
  void end_segment() override {
    Transfer transfer;
    exchange_.finish(newest_tensors(), optimizer_callback(), transfer);
  }

  void add_loss(const LossSums& sums) override {
    losses_.loss += sums.loss;
    losses_.samples += sums.samples;
  }

  LayerDone gradient_hook(int64_t microbatch) override {
    const std::size_t index = context_.list_index(microbatch);
    if (!overlaps_ || reduce_after_[index] == nullptr) {
      return {};
    }
    select_update(*reduce_after_[index],
                  context_.step_of(microbatch) - context_.step_of(static_cast<int64_t>(index)));
    return layer_callback();
  }

  Transfer reduce(const Action& action) override {
    finish_own_gradient(action);
    if (bypasses_rule()) {
      return {};
    }
    Transfer transfer = std::exchange(overlapped_, Transfer{});
    RangeReduced on_reduced;
    if (updates_early_ && update_.samples > 0 && !context_.rejected()) {
      early_.emplace(held_, update_factors(update_.samples, false), context_.stops_on_nonfinite());
      on_reduced = [this](Range range) { early_->apply({range.begin, range.end}); };
    }
    exchange_.reduce(update_, newest_tensors(), transfer, on_reduced);
    return transfer;
  }

  Transfer step(const Action& action) override {
    const at::Tensor current = weights();
    StageTensors tensors{held_.gradient, current,
                         early_ ? early_->target() : held_.versions.buffer_for(action.version)};
    if (losses_.samples > 0) {
      tensors.loss = losses_.loss / static_cast<double>(losses_.samples);
    }
    losses_ = LossSums{};
    Transfer transfer;
    if (bypasses_rule()) {
      run_optimizer(current, tensors.target, held_.gradient, update_.samples, false);
    } else {
      exchange_.step(update_, tensors, optimizer_callback(), transfer);
    }
    own_is_final_ = false;
    num_announced_ = 0;
    early_.reset();
    commit(action);
    return transfer;
  }

  void check_gradient(const Action& action) override {
    checks_own_ ? finish_own_gradient(action) : UpdateBase::check_gradient(action);
  }

  // Other rules may read the loss, or change weights without the optimizer.
  bool runs_ahead() const override {
    return UpdateBase::runs_ahead() && context_.setup().rule == "bsp";
  }

  bool updates_in_reduce() const override { return checks_own_; }

  bool emulates_step_time() const override {
    return context_.setup().device && context_.setup().device->rule_work(held_.index);
  }
  std::vector<BesideReduction> take_async_reductions() override { return exchange_.take_beside(); }

 private:
  std::vector<ShardRange> pending_ranges() const override {
    return early_ ? early_->remaining() : held_.updated_ranges();
  }

  void optimize(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient,
                const UpdateFactors& factors) override {
    if (early_) {
      for (const ShardRange range : early_->remaining()) {
        if (checks_own_ &&
            context_.stops_on_nonfinite()) {  // finite terms may have an infinite sum
          check_.add(held_.reduced_gradient(range), range.begin, update_.step);
        }
      }
      early_->finish();
    } else if (const std::optional<double>& limit = context_.setup().local_clip_norm) {
      UpdateFactors clipped = factors;
      clipped.clip = clip_factor(std::sqrt(squared_norm(gradient)) / factors.samples, *limit);
      UpdateBase::optimize(current, target, gradient, clipped);
    } else {
      UpdateBase::optimize(current, target, gradient, factors);
    }
  }

  // A rule that does not leave the sum in the gradient may delay, scatter or still be sending it at
  // the STEP, so the replica checks its own gradient before it hands it over.
  void check_own_gradient(int64_t begin, int64_t end) {
    if (context_.stops_on_nonfinite() && checks_own_) {
      check_ranges({ShardRange{begin, end}}, last_step_);
      if (context_.recovers()) {
        context_.finish_reads();
      }
    }
  }

  // Once per update, after its backward passes.
  void finish_own_gradient(const Action& action) {
    if (std::exchange(own_is_final_, true)) {
      return;
    }
    select_update(action);
    if (overlaps_) {
      // If the last microbatch was empty or failed, the other replicas still expect every layer.
      int64_t repeated = num_announced_;
      held_.stage.tell_all([&, announce = layer_callback()](int64_t begin, int64_t end) {
        if (--repeated < 0) {
          announce(begin, end);
        }
      });
    }
    if (!exchange_.announced()) {
      inject_scale_fault(held_.gradient, 0, held_.gradient.numel());
      check_own_gradient(0, held_.gradient.numel());
    }
    if (checks_own_) {
      context_.finish_reads();
    }
  }

  // A rule with a state must not learn of a rejected step.
  bool bypasses_rule() const { return context_.rejected() && !exchange_.traits().sums_gradients; }

  StageTensors newest_tensors() { return {held_.gradient, weights(), weights()}; }

  OptimizerStep optimizer_callback() {
    return
        [this](const at::Tensor& current, at::Tensor& target, at::Tensor& gradient, double samples,
               bool delta_only) { run_optimizer(current, target, gradient, samples, delta_only); };
  }

  LayerDone layer_callback() {
    return [this](int64_t begin, int64_t end) {
      inject_scale_fault(held_.gradient, begin, end);
      check_own_gradient(begin, end);
      ++num_announced_;
      exchange_.ready(update_, newest_tensors(), {begin, end}, overlapped_);
    };
  }

  Exchange& exchange_;
  const bool overlaps_;  // the rule receives gradients layer by layer during the backward pass
  const bool updates_early_;
  const bool checks_own_;  // its own gradient, not the sum
  bool own_is_final_ = false;
  int64_t num_announced_ = 0;         // ranges of the current update
  std::optional<EarlyUpdate> early_;  // from a REDUCE to its STEP
  // By list index: the REDUCE that this microbatch's B or W is the last one before, or null.
  std::vector<const Action*> reduce_after_;
  LossSums losses_;      // since the last STEP
  Transfer overlapped_;  // traffic during backward passes, reported with the next REDUCE
};

// If it may fuse, REDUCE only waits for the replicas, and STEP sums and checks their gradients.
class SharedMemoryUpdate final : public UpdateBase {
 public:
  SharedMemoryUpdate(HeldStage& held, SegmentContext& context)
      : UpdateBase(held, context), shared_(*held.shared_update), fuses_(may_fuse()) {}

  Transfer reduce(const Action& action) override {
    select_update(action);
    inject_scale_fault(held_.gradient, 0, held_.gradient.numel());
    shared_.share_state();
    if (fuses_ && context_.recovers() && context_.stops_on_nonfinite()) {
      UpdateBase::check_gradient(action);  // the fused check comes too late to keep the weights
    }
    return fuses_ ? shared_.await_gradients() : shared_.all_reduce();
  }

  Transfer step(const Action& action) override {
    const at::Tensor current = weights();
    at::Tensor& target = held_.versions.buffer_for(action.version);
    run_optimizer(current, target, held_.gradient, update_.samples, false);
    commit(action);
    return std::exchange(transfer_, Transfer{});
  }

  void check_gradient(const Action& action) override {
    if (!fuses_) {
      UpdateBase::check_gradient(action);
    }
  }

 private:
  SharedUpdate::Prologue prologue() const {
    if (!fuses_) {
      return SharedUpdate::Prologue::kNothing;
    }
    return context_.stops_on_nonfinite() ? SharedUpdate::Prologue::kSumAndCheck
                                         : SharedUpdate::Prologue::kSum;
  }

  void optimize(const at::Tensor& current, at::Tensor& target, at::Tensor& /*gradient*/,
                const UpdateFactors& factors) override {
    if (const auto nonfinite = shared_.apply(current, target, factors, prologue(), transfer_)) {
      check_.fail(*nonfinite, update_.step);
    }
  }

  SharedUpdate& shared_;
  const bool fuses_;
  Transfer transfer_;  // of the current STEP
};

class ShardedUpdate final : public UpdateBase {
 public:
  ShardedUpdate(HeldStage& held, SegmentContext& context)
      : UpdateBase(held, context), state_(*held.sharded) {}

  Transfer reduce(const Action& /*action*/) override {
    state_.reduce();
    return state_.take_transfer();
  }

  Transfer step(const Action& action) override {
    select_update(action);
    for (const ShardRange range : held_.updated_ranges()) {
      inject_scale_fault(held_.reduced_gradient(range), 0, range.size());
    }
    held_.versions.buffer_for(action.version);  // in place: no action reads older weights
    at::Tensor buffer = weights();
    at::Tensor gradient = state_.gradient();
    run_optimizer(buffer, buffer, gradient, update_.samples, false);
    commit(action);
    return {};
  }

  Transfer gather() override {
    state_.gather();
    return state_.take_transfer();
  }

  void free() override { state_.free(); }
  Tensors counted_gradients() override { return held_.counted_gradients(); }

 private:
  at::Tensor weights() override { return state_.weights(); }
  at::Tensor full(const at::Tensor& share) override { return state_.join(share); }
  void optimize(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient,
                const UpdateFactors& factors) override {
    held_.optimizer->update(current, target, gradient, factors, state_.layout().flat_offsets());
  }

  ShardedState& state_;
};

}  // namespace

Transfer UpdateStrategy::reduce(const Action& /*action*/) {
  throw Error(ErrorCode::kInternal, "REDUCE requires a stage with several replicas");
}

Transfer UpdateStrategy::gather() {
  throw Error(ErrorCode::kInternal, "GATHER requires a sharded stage");
}

void UpdateStrategy::free() { throw Error(ErrorCode::kInternal, "FREE requires a sharded stage"); }

std::unique_ptr<UpdateStrategy> make_update_strategy(HeldStage& held, SegmentContext& context) {
  if (held.sharded != nullptr) {
    return std::make_unique<ShardedUpdate>(held, context);
  }
  if (held.shared_update != nullptr) {
    return std::make_unique<SharedMemoryUpdate>(held, context);
  }
  if (held.exchange != nullptr) {
    return std::make_unique<ReplicatedUpdate>(held, context);
  }
  return std::make_unique<LocalUpdate>(held, context);
}

}  // namespace millrace::internal
