#include "millrace/runtime/train/session.h"

#include <fmt/format.h>

#include <algorithm>
#include <atomic>
#include <cmath>
#include <exception>
#include <thread>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/comm/wire.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/planning/rule/local_clipping.h"
#include "millrace/planning/schedule/steady_state.h"
#include "millrace/planning/sim/on_demand.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/internal/session_checks.h"
#include "millrace/runtime/train/session/sample_mode.h"
#include "millrace/runtime/worker/dealer.h"
#include "millrace/runtime/worker/feed/padded_feed.h"

namespace millrace {
namespace {

constexpr double kPollS = 0.1;
// Who has waited so long for a message is told, and again after as long.
constexpr double kLongWaitS = 10;
// After the last step, until its report is here.
constexpr double kReportS = 30;

// Where a segment that began at `start` is after `steps` steps. A stream's segment stays in its
// epoch, whose length is only an estimate.
RunPosition position_after(RunPosition start, int64_t steps, bool streamed) {
  start.step += steps;
  start.step_in_epoch += steps;
  if (!streamed) {
    start.epoch += start.step_in_epoch / start.steps_per_epoch;
    start.step_in_epoch %= start.steps_per_epoch;
  }
  return start;
}

// Of the step that began at `start`. Advances `loss_scale` to the next step's.
StepEvent step_event(const StepSums& sums, const RunPosition& start, double lr,
                     const TrainConfig& config, LossScale& loss_scale) {
  StepEvent event;
  event.step = start.step + 1;
  event.epoch = start.epoch;
  event.step_in_epoch = start.step_in_epoch + 1;
  event.steps_in_epoch = start.steps_per_epoch;
  event.loss_sum = sums.sums.loss;
  event.samples = sums.sums.samples;
  event.loss = event.loss_sum / static_cast<double>(event.samples);
  if (!sums.has_targets) {
    event.loss_sum = 0;  // only the mean is NaN
  }
  event.lr = lr;
  if (config.clip_norm) {
    event.gradient_norm = sums.gradient_norm;
  }
  event.skipped = sums.gradient_norm && skips_update(config, *sums.gradient_norm);
  if (config.scales_loss()) {
    event.loss_scale = loss_scale.scale;
    loss_scale.update(!event.skipped, config.loss_scale_steps);
  }
  return event;
}

std::unique_ptr<DataMode> make_data_mode(const DataModeFactory& factory, LocalRanks& ranks,
                                         Evaluator& evaluator) {
  if (factory) {
    return factory(ranks, evaluator);
  }
  return std::make_unique<SampleMode>(ranks, evaluator);
}

}  // namespace

// The calling thread's part of train(): it reads the stream and calls the callbacks while the ranks
// run their steps.
class Session::RunningSegment {
 public:
  // Starts the ranks.
  RunningSegment(Session& session, const TrainSegment& segment, StepBoard& board,
                 StreamFeed* stream, const RunPosition& position, const Callback& callback)
      : session_(session),
        segment_(segment),
        board_(board),
        stream_(stream),
        position_(position),
        callback_(callback),
        team_([this] { run_team(); }) {
    outer_ = std::exchange(session_.running_, this);
  }
  ~RunningSegment() { session_.running_ = outer_; }
  RunningSegment(const RunningSegment&) = delete;
  RunningSegment& operator=(const RunningSegment&) = delete;

  // Returns the steps done. If a callback or the stream throws, the ranks stop at the next step.
  int64_t serve() {
    for (bool closed = false; !closed;) {
      closed = board_.closed();
      try {
        poll(closed);
      } catch (...) {
        if (!hook_failure_) {
          hook_failure_ = std::current_exception();
          stop();
        }
      }
    }
    join();
    if (hook_failure_) {
      std::rethrow_exception(hook_failure_);
    }
    return steps_done_;
  }

  bool is_paused() const { return paused_; }

  void stop() {
    if (team_.joinable()) {
      controls_pause_ ? session_.ranks_.coordination().close_pause()
                      : session_.ranks_.coordination().request_stop();
    }
  }

  void join() {
    if (team_.joinable()) {
      team_.join();
      session_.ranks_.coordination().end();
    }
    if (team_failure_) {
      std::rethrow_exception(team_failure_);
    }
  }

 private:
  void run_team() {
    try {
      steps_done_ = session_.run_segment(segment_, board_);
    } catch (...) {
      team_failure_ = std::current_exception();
    }
    board_.close();
    if (segment_.pause != nullptr) {
      segment_.pause->close();
    }
    if (stream_ != nullptr) {
      stream_->end_segment();
    }
  }

  void poll(bool closed) {
    const bool leads = session_.world().leads();
    if (const auto warning = session_.ranks_.coordination().take_codec_warning()) {
      callback_.on_note("warning: " + *warning);
    }
    if (stream_ != nullptr) {
      if (session_.ranks_.used().empty()) {
        stream_->follow(leads ? num_reported_ : stream_->num_loaded());
      }
      stream_->serve(controls_pause_ && segment_.pause->wait_for_ranks(0) ? 0 : kPollS);
    }
    const double wait_s = stream_ == nullptr ? kPollS : 0;
    if (controls_pause_ && !hook_failure_) {
      if (closed || segment_.pause->wait_for_ranks(wait_s)) {
        report_paused_step();
      }
    } else {
      for (auto step = board_.next(wait_s); step; step = board_.next(0)) {
        if (report(*step)) {
          stop();
        }
      }
    }
    if (stream_ != nullptr) {
      stream_->forget_before(leads ? num_reported_ : stream_->num_loaded());
    }
    if (!hook_failure_ && !closed) {
      if (!controls_pause_ && callback_.should_stop()) {
        stop();
      }
      callback_.on_heartbeat(RunPhase::kTraining,
                             position_.step + std::max<int64_t>(segment_.gate->furthest(), 0));
      session_.report_stalls(callback_);
    }
  }

  void report_paused_step() {
    const std::optional<StepSums> step = board_.next(kPollS);
    if (!step) {
      return;
    }
    if (report(*step)) {
      stop();
    } else if (!board_.closed()) {
      session_.state_.spread_aliases();
      const StepOverrides* overrides = session_.options_.overrides;
      session_.ranks_.coordination().resume(overrides == nullptr ? StepOverrides() : *overrides);
    }
  }

  // Returns whether a stop is requested.
  bool report(const StepSums& step) {
    ++num_reported_;
    if (hook_failure_) {
      return false;
    }
    const TrainConfig& config = session_.setup_.train;
    const double lr = step_settings(segment_, step.step, config.lr).lr;
    const RunPosition start = position_after(position_, step.step, stream_ != nullptr);
    paused_ = controls_pause_;
    callback_.on_step(step_event(step, start, lr, config, loss_scale_));
    paused_ = false;
    return callback_.should_stop();
  }

  Session& session_;
  RunningSegment* outer_ = nullptr;  // an ended one, whose callback has started this
  const TrainSegment& segment_;
  StepBoard& board_;
  StreamFeed* stream_;
  const RunPosition position_;
  const Callback& callback_;
  const bool controls_pause_ = segment_.pause != nullptr && session_.world().leads();
  bool paused_ = false;
  int64_t num_reported_ = 0;
  LossScale loss_scale_ = segment_.loss_scale;  // follows the ranks' own
  std::exception_ptr hook_failure_;
  int64_t steps_done_ = 0;  // this and the next are read after the join
  std::exception_ptr team_failure_;
  std::thread team_;
};

Session::Session(const SessionSetup& setup)
    : ranks_(setup),
      data_mode_(make_data_mode(setup.data_mode, ranks_, evaluator_)),
      replicas_(ranks_, data_mode_->traits().stale_halos) {
  ranks_.start(*data_mode_);
}

// The data mode ends before the workers, so a Halo's destructor must not use it.
Session::~Session() = default;

void Session::use_model(const Model& model) {
  const auto same_slot = [](const ParameterSlot& one, const ParameterSlot& other) {
    return one.name == other.name && one.shape == other.shape && one.in_whole == other.in_whole;
  };
  const std::vector<HeldStage*> held = ranks_.held_stages();
  std::vector<Stage> stages;
  bool fits = model.layer_names() == setup_.model->layer_names();
  for (std::size_t s = 0; fits && s < held.size(); ++s) {
    const Stage& before = held[s]->stage;
    const Stage& after = stages.emplace_back(before.with_model(model));
    fits = std::ranges::equal(before.slots(), after.slots(), same_slot) &&
           std::ranges::equal(before.buffer_slots(), after.buffer_slots(), {}, &BufferSlot::name,
                              &BufferSlot::name);
  }
  if (any_process(world(), !fits, kPatienceS)) {
    throw RecoverableError(Error(ErrorCode::kUnsupported,
                                 "the graphs for this batch need another layout of the weights"));
  }
  const std::vector<int> stage_of_layer = stages_of_layers(setup_.plan, model);
  for (std::size_t s = 0; s < held.size(); ++s) {
    held[s]->stage = std::move(stages[s]);
    held[s]->borders = StageBorders(model, held[s]->stage, stage_of_layer);
  }
  trained_ = &model;
}

bool Session::can_pause() const {
  const RuleTraits& traits = find_rule(setup_.plan.rule).traits;
  return has_flush() && !setup_.on_demand && !(has_rule() && (traits.serves || traits.ordered));
}

// Elsewhere, the sizes of the microbatches would change the updates, or dead rows are computed.
bool Session::balances_rows() const {
  return has_flush() && !has_rule() && !setup_.balances_samples && setup_.plan.split_parts == 1 &&
         setup_.train.device == "cpu";
}

bool Session::is_computing() const { return running_ != nullptr && !running_->is_paused(); }

void Session::end_paused_segment() {
  if (running_ != nullptr) {
    MILLRACE_CHECK(running_->is_paused());
    running_->stop();
    running_->join();
  }
}

// Most rules exist to avoid a meeting in every step, so they get one only where the ranks wait for
// each other anyway. An overlapping rule has taken a part of the gradient before the vote.
bool Session::is_atomic(int64_t num_steps) const {
  const bool waits = num_steps == 1 || (options_.pauses && can_pause());
  return recovers() && has_flush() && !setup_.on_demand &&
         (!has_rule() || (waits && !find_rule(setup_.plan.rule).traits.overlaps));
}

int64_t Session::train(const BatchSource& source, int64_t first_step, int64_t num_steps,
                       const Callback& callback, UpdateObserver* observer) {
  if (num_steps <= 0) {
    return 0;
  }
  const std::shared_ptr<const Feed> feed = source.feed(first_step, num_parts());
  const int64_t steps_per_epoch = source.steps_per_epoch();
  return train_steps(*feed, nullptr,
                     position_after({.steps_per_epoch = steps_per_epoch}, first_step, false),
                     num_steps, LrSchedule(setup_.train, steps_per_epoch), callback, observer);
}

int64_t Session::train(const Dataset& dataset, const SampleOrder& order, int64_t epoch,
                       int64_t first_step, int64_t num_steps, const Callback& callback,
                       UpdateObserver* observer) {
  const std::unique_ptr<BatchSource> source = data_mode_->source_in_order(dataset, order);
  if (first_step >= order.steps_per_epoch()) {
    return 0;
  }
  return train(*source, epoch * order.steps_per_epoch() + first_step, num_steps, callback,
               observer);
}

int64_t Session::train(StreamFeed& feed, const RunPosition& position, int64_t num_steps,
                       const LrSchedule& lr, const Callback& callback, UpdateObserver* observer) {
  std::size_t num_readers = 0;
  for (const int rank : ranks_.used()) {
    num_readers += setup_.plan.stages_of_rank(rank).size();
  }
  // Without a flush, a rank of another process may be a whole pipeline ahead of those here.
  const int64_t steps_ahead = has_flush() ? 2 : 2 * (setup_.plan.workers + 1);
  feed.begin_segment(setup_.balances_samples ? 1 : num_parts(), num_readers, steps_ahead,
                     balances_rows());
  const auto train_on = [&](const Feed& parts) {
    return train_steps(parts, &feed, position, num_steps, lr, callback, observer);
  };
  const int64_t steps =
      setup_.balances_samples ? train_on(PaddedFeed(feed, num_parts(), *trained_)) : train_on(feed);
  feed.advance(steps);
  return steps;
}

// `stream`: the feed or its source, if this thread must read its batches.
int64_t Session::train_steps(const Feed& feed, StreamFeed* stream, const RunPosition& position,
                             int64_t num_steps, const LrSchedule& lr, const Callback& callback,
                             UpdateObserver* observer) {
  const Plan& plan = setup_.plan;
  const bool norms = needs_gradient_norm(setup_.train) && !clips_locally(plan);
  const LoweredSegment schedule =
      lower_segment(ranks_.schedule(), plan, num_steps, ranks_.links(), norms);
  const LoweredSchedule& lowered = schedule.lowered;
  internal::check_backward_weights(*setup_.model, stage_layers(plan, *setup_.model), lowered);
  if (stream != nullptr && world().spans_processes()) {
    stream->route(microbatch_ranks(lowered, schedule.steady.microbatches));
  }
  const auto broken = [this] { return world().first_cause().has_value(); };
  StepGate gate(lowered.round_steps, broken);
  // Another process may report a step that this one has not read yet. The board must not wait for
  // it, because the thread that reads the stream also reads the board.
  const auto step_samples = [&feed, stream](int64_t step) {
    return stream == nullptr ? feed.step_samples(step) : stream->poll_samples(step).value_or(-1);
  };
  TrainSegment segment;
  segment.atomic = is_atomic(num_steps);
  StepBoard board(step_samples, ranks_.num_replicas(plan.num_stages() - 1),
                  norms || segment.atomic);
  segment.schedule = &schedule;
  segment.feed = &feed;
  segment.num_steps = num_steps;
  segment.lr = &lr;
  segment.first_step = position.step;
  segment.loss_scale = loss_scale_;
  segment.gate = &gate;
  std::optional<Dealer> dealer;
  if (setup_.on_demand) {
    check_on_demand(lowered);
    dealer.emplace(num_steps, static_cast<int>(plan.stages.front().ranks.size()));
  }
  segment.observer = observer;
  segment.keeps_gradients = options_.keeps_gradients;
  segment.overrides = options_.overrides == nullptr ? StepOverrides() : *options_.overrides;
  StepPause pause(ranks_.used().size(), broken, [stream] {
    if (stream != nullptr) {
      stream->wake();
    }
  });
  pause.resume(segment.overrides);
  segment.pause = options_.pauses && can_pause() ? &pause : nullptr;
  FailureLog failures([this, &segment] {
    if (!segment.atomic) {
      ranks_.coordination().request_stop();
    }
  });
  segment.failures = recovers() ? &failures : nullptr;
  state_.spread_aliases();
  ranks_.coordination().begin(gate, board, dealer ? &*dealer : nullptr, &pause);
  segment.dealer = ranks_.coordination().part_source();
  segment.board = &ranks_.coordination().reporter();
  return RunningSegment(*this, segment, board, stream, position, callback).serve();
}

// The ranks' part of train(): their steps, which all processes then know, and in the leading one
// every report.
int64_t Session::run_segment(const TrainSegment& segment, StepBoard& board) {
  std::atomic<int64_t> own_steps{0};
  ranks_.queue([&](int rank) {
    const int64_t done = ranks_.worker(rank).train(segment);
    if (rank == ranks_.used().front()) {
      own_steps = done;
    }
  });
  if (segment.dealer != nullptr) {
    own_steps = segment.gate->furthest() + 1;  // replicas do different numbers of their own
  }
  while (!segment.atomic && own_steps > 0 && segment.feed->step_samples(own_steps - 1) == 0) {
    --own_steps;  // empty steps that completed a round
  }
  // A process all of whose ranks are idle knows of none.
  const int64_t steps = std::max<int64_t>(0, all_reduce_max(world(), own_steps.load(), kPatienceS));
  if (segment.failures != nullptr) {
    failure_ = first_failure(world(), *segment.failures);
  }
  if (setup_.train.scales_loss()) {
    share_loss_scale();
  }
  if (world().leads() && !board.wait_complete(steps, kReportS)) {
    throw Error(ErrorCode::kTimeout,
                fmt::format("{} steps are done, and the losses of some were not reported within "
                            "{:g} s",
                            steps, kReportS));
  }
  return steps;
}

// A process whose ranks are all idle has seen no gradient.
void Session::share_loss_scale() {
  std::optional<LossScale> own;
  if (!ranks_.used().empty()) {
    own = ranks_.worker(ranks_.used().front()).loss_scale();
  }
  for (const std::optional<LossScale>& scale : all_gather(world(), own, kPatienceS)) {
    loss_scale_ = scale.value_or(loss_scale_);
  }
}

void Session::report_stalls(const Callback& callback) {
  if (monotonic_s() - waits_told_s_ < kLongWaitS) {
    return;
  }
  for (const RankWait& wait : world().waits()) {
    if (wait.waited_s < kLongWaitS) {
      continue;
    }
    waits_told_s_ = monotonic_s();
    callback.on_stall(fmt::format(
        "rank {} ({}) has waited {:.0f} s for {} from rank {}{}", wait.rank,
        describe_stages(setup_.plan.stages_of_rank(wait.rank)), wait.waited_s, to_string(wait.tag),
        wait.from,
        wait.last_heard_s < 0
            ? ""
            : fmt::format(", whose process was last heard {:.0f} s ago", wait.last_heard_s)));
  }
}

}  // namespace millrace
