#include "millrace/runtime/worker/internal/segment_context.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/model/optim/clip.h"

namespace millrace::internal {
namespace {

bool needs_batch(const Stage& stage) { return stage.takes_data() || stage.takes_target(); }

}  // namespace

SegmentContext::SegmentContext(const WorkerSetup& setup, const TrainSegment& segment, int rank,
                               const std::vector<std::unique_ptr<HeldStage>>& stages)
    : setup_(setup),
      segment_(segment),
      rank_(rank),
      lowered_(segment.schedule->lowered),
      actions_(lowered_.ranks[static_cast<std::size_t>(rank)]),
      microbatches_per_step_(lowered_.microbatches_per_step),
      microbatches_(static_cast<std::size_t>(lowered_.num_stages)) {
  for (const Action& action : actions_) {
    num_list_indices_ = std::max(num_list_indices_, static_cast<std::size_t>(action.last + 1));
  }
  std::vector<bool> loads(microbatches_.size());
  const bool reloads = setup.recompute == Recompute::kStage;
  bool prefetches = setup.train.loading == "parallel";
  for (const std::unique_ptr<HeldStage>& held : stages) {
    // A stage without a backward pass would not take the second copy that the loader prepares.
    prefetches = prefetches && (!reloads || held->stage.has_backward());
    microbatches_[static_cast<std::size_t>(held->index)] = microbatches_of(*held);
    loads[static_cast<std::size_t>(held->index)] = needs_batch(held->stage);
  }
  // Dynamic assignments are known too late to prefetch.
  if (segment.dealer != nullptr || segment.feed->is_prefetched()) {
    return;
  }
  LoadOrder order = load_order(*segment.schedule, rank, segment.num_steps, loads, reloads);
  if (prefetches && !order.period.empty()) {
    loader_ = std::make_unique<Loader>(*segment.feed, std::move(order),
                                       [gate = segment.gate] { return gate->broken(); });
  }
}

SegmentContext::StageMicrobatches SegmentContext::microbatches_of(const HeldStage& held) const {
  StageMicrobatches result;
  result.runs.resize(num_list_indices_);
  for (const Action& action : actions_) {
    if (action.kind == ActionKind::kForward && action.stage == held.index) {
      std::fill(result.runs.begin() + action.first, result.runs.begin() + action.last + 1, true);
    }
  }
  if (segment_.dealer != nullptr) {
    result.blocks = microbatches_by_replica(lowered_, held.index);
    const std::vector<int64_t>& block = result.blocks[static_cast<std::size_t>(held.replica)];
    result.position_in_block.resize(static_cast<std::size_t>(microbatches_per_step_));
    for (std::size_t i = 0; i < block.size(); ++i) {
      result.position_in_block[static_cast<std::size_t>(block[i])] = i;
    }
  }
  return result;
}

void SegmentContext::set_gradient_norm(double norm) {
  const TrainConfig& train = setup_.train;
  clip_ = train.clip_norm ? clip_factor(norm, *train.clip_norm) : 1.0;
  skips_ = skips_update(train, norm);
  update_factor_ = backward_factor();
  if (train.scales_loss()) {
    loss_scale_.update(!skips_, train.loss_scale_steps);
  }
}

void SegmentContext::note_loss(int64_t microbatch, double loss) {
  if (skips_on_nonfinite_ && !std::isfinite(loss)) {
    nonfinite_losses_.insert(step_of(microbatch));
  }
  if (stops_on_nonfinite_ && recovers() && !std::isfinite(loss)) {
    throw Error(ErrorCode::kDiverged,
                fmt::format("the loss is {} at step {}: training has diverged; try a smaller lr, "
                            "clip_norm, or on_nonfinite = \"skip\"",
                            std::isnan(loss) ? "NaN" : "infinite",
                            segment_.first_step + feed_step(step_of(microbatch)) + 1));
  }
}

void SegmentContext::fail(int64_t step) {
  log_current_exception(segment_.failures, feed_step(step), rank_, action_);
  failed_.insert(step);
}

void SegmentContext::abandon(int64_t microbatch) {
  failed_.insert(step_of(microbatch));
  abandoned_.insert(step_of(microbatch));
  loader_.reset();  // it expects every batch to be taken
}

bool SegmentContext::take_nonfinite_loss(int64_t last_step) {
  return std::erase_if(nonfinite_losses_, [last_step](int64_t step) { return step <= last_step; }) >
         0;
}

void SegmentContext::read_later(const at::Tensor& value, DeviceReads::Use use) {
  reads_.add(value, [this, action = action_, inner = std::move(use)](const at::Tensor& host) {
    const Action current = std::exchange(action_, action);
    try {
      inner(host);
    } catch (Error& error) {
      if (!error.rank()) {
        error.at_rank(rank_).at_action(to_string(action));
      }
      throw;
    }
    action_ = current;
  });
}

bool SegmentContext::enter_fixed_step(int64_t step) {
  // A round of replicas is completed with empty steps if a stream ends within it.
  const bool has_data = step % lowered_.round_steps != 0 || segment_.feed->step_samples(step) > 0;
  if (has_data && segment_.gate->enter(step)) {
    return true;
  }
  // The drain skips forward passes, so recomputation would ask for batches out of load order.
  loader_.reset();
  return false;
}

bool SegmentContext::enter_step(int replica, int64_t step) {
  if (segment_.pause != nullptr || segment_.dealer != nullptr) {
    finish_reads();  // this step may have to wait for the report of the last
  }
  if (rejected_ || (segment_.pause != nullptr && !segment_.pause->enter(step))) {
    return false;
  }
  segment_.board->wait_for_reader();
  if (segment_.dealer == nullptr) {
    return enter_fixed_step(step);
  }
  const std::optional<Dealer::Part> part = segment_.dealer->part(replica, step);
  if (!part || segment_.feed->step_samples(part->step) == 0 || !segment_.gate->enter(part->step)) {
    return false;
  }
  assignment_ = *part;
  return true;
}

int64_t SegmentContext::feed_index(int stage, int64_t microbatch) const {
  if (segment_.dealer == nullptr) {
    return microbatch;
  }
  const StageMicrobatches& own = microbatches_[static_cast<std::size_t>(stage)];
  const std::size_t position = own.position_in_block[list_index(microbatch)];
  return assignment_.step * microbatches_per_step_ +
         own.blocks[static_cast<std::size_t>(assignment_.slot)][position];
}

std::pair<Update, std::vector<OptimizerSettings>> SegmentContext::describe_update(
    int stage, int64_t first_step, int64_t last_step) const {
  StepSettings settings = step_settings(segment_, feed_step(last_step), setup_.train.lr);
  Update update{.step = segment_.first_step + feed_step(last_step), .lr = settings.lr};
  for (int64_t step = first_step; step <= last_step; ++step) {
    update.samples += static_cast<double>(segment_.feed->step_samples(feed_step(step)));
    for (int64_t m = step * microbatches_per_step_; m < (step + 1) * microbatches_per_step_; ++m) {
      if (runs(stage, m)) {
        update.own_samples += static_cast<double>(samples(stage, m));
      }
    }
  }
  return {update, std::move(settings.groups)};
}

Batch SegmentContext::load(const Stage& stage, int64_t index) {
  if (!needs_batch(stage)) {
    return {};
  }
  return loader_ == nullptr ? segment_.feed->part(index) : loader_->take(index);
}

}  // namespace millrace::internal
