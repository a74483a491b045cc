#include "millrace/runtime/call/internal/rank_pass.h"

#include <algorithm>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/model/device.h"
#include "millrace/runtime/stage/failure.h"

namespace millrace::internal {
namespace {

// A sum of more gradients than this is kept in float32, because each addition in 16 bits rounds.
constexpr int64_t kMaxNarrowTerms = 4;

}  // namespace

RankPass::RankPass(const Call& call, Communicator& communicator)
    : call_(call),
      rank_(communicator.rank()),
      communicator_(communicator, 0),
      casts_([this](const at::Tensor& tensor) { return is_reused_weight(tensor); }) {
  const CallProgram& program = *call.program;
  const LoweredSchedule& schedule = program.schedule();
  const bool synchronizes = synchronizes_batch_norm(program.model(), schedule, program.plan().rule);
  const ReserveMemory reserve = reserve_spare_memory(program.device_of(rank_), call.spare_memory);
  for (const auto& [index, planned] : program.stages_of(rank_)) {
    const StagePassesSetup setup{
        .index = index,
        .stage = planned.stage,
        .borders = planned.borders,
        .schedule = schedule,
        .window = program.num_microbatches(),
        .recompute = program.plan().recompute,
        .reserve = reserve,
        .batch_norm_ranks = synchronizes ? schedule.stage_ranks[index] : std::vector<int>(),
        .codecs = &program.codecs(),
        .recorder = &*recorder_,
        .sends_distinct_rows =
            program.skips_rows() && program.plan().num_used_ranks() > std::ssize(program.ranks())};
    LocalStage& own =
        stages_.emplace(index, LocalStage{planned, {setup, *this, communicator_}}).first->second;
    for (auto& [earlier, producer] : stages_) {
      producer.passes.connect(own.passes);
    }
  }
}

void RankPass::run(CallPhase phase, const std::vector<Tensors>& gradients,
                   Surroundings surroundings) {
  phase_ = phase;
  communicator_ = LaneCommunicator(surroundings.communicator, surroundings.lane);
  surroundings_.emplace(std::move(surroundings));
  gradients_ = &gradients;
  std::vector<int> held;
  for (const auto& [index, own] : stages_) {
    held.push_back(index);
  }
  recorder_.emplace(rank_, std::move(held), monotonic_s(),
                    call_.program->schedule().ranks[rank_].size());
  const WeightCasts::Scope scope(casts_);
  UnwrittenSums unwritten;
  for (auto& [index, own] : stages_) {
    own.unfinished = num_filled(index);
  }
  for_stages([&](LocalStage& own) {
    if (own.unfinished > 0) {
      repeats_weights_ = repeats_weights_ || own.unfinished > 1 || phase_ == CallPhase::kBoth;
      own.parameters.emplace(own.planned.stage, call_.tensors, own.unfinished > kMaxNarrowTerms,
                             unwritten, surroundings_->sharing,
                             [this, &own](int layer) { before_layer(own.planned, layer); });
    }
  });
  if (std::vector<const CallStage*> visits = streamed_visits(); !visits.empty()) {
    stream_.emplace(std::move(visits), call_.program->loading_stream_of(rank_));
  }
  try {
    interpret(call_.program->schedule(), rank_, 1, *this);
  } catch (...) {
    turn_.reset();
    stream_.reset();  // its thread reads tensors that are about to be unbound
    throw;
  }
  stream_.reset();
  for (auto& [index, own] : stages_) {
    own.passes.drain();
  }
  casts_.clear();
  for_stages([this](LocalStage& own) {
    if (own.parameters && phase_ != CallPhase::kForward) {
      own.result.weight_gradients = own.parameters->take_sums();
    }
  });
  for (auto& [index, own] : stages_) {
    own.parameters.reset();
  }
}

int64_t RankPass::num_filled(int stage) const {
  return std::ranges::count_if(stages_.at(stage).planned.microbatches,
                               [this](int64_t m) { return call_.microbatches[m].samples > 0; });
}

void RankPass::take_results(std::vector<CallResult>& results) {
  if (failure_) {
    std::rethrow_exception(failure_);
  }
  for (auto& [index, own] : stages_) {
    CallResult result = std::exchange(own.result, {});
    results.push_back(own.planned.part == 0 ? std::move(result) : CallResult());
  }
}

void RankPass::log_failure(int64_t /*microbatch*/) {
  const ErrorCode code = error_of(std::current_exception()).code();
  if (code == ErrorCode::kPeerLost || code == ErrorCode::kTimeout ||
      !surroundings_->peers.empty()) {
    throw;
  }
  failure_ = std::current_exception();
  for (auto& [index, own] : stages_) {
    if (own.parameters) {
      own.parameters->stop_sharing();
    }
  }
  stopped_ = true;
}

void RankPass::for_stages(const std::function<void(LocalStage&)>& work) {
  try {
    for (auto& [index, own] : stages_) {
      if (!stopped_) {
        work(own);
      }
    }
  } catch (...) {
    log_failure(kNone);
  }
}

bool RankPass::is_reused_weight(const at::Tensor& tensor) const {
  const auto holds_it = [&tensor](const auto& entry) {
    return entry.second.storage().data() == tensor.storage().data();
  };
  return repeats_weights_ && tensor.has_storage() && std::ranges::any_of(call_.tensors, holds_it);
}

void RankPass::before_weight_gradient(LocalStage& own, int64_t microbatch) const {
  if (own.parameters && call_.microbatches[microbatch].samples > 0 && --own.unfinished == 0) {
    own.parameters->expect_last_pass();
  }
}

// Leaving out one direction of a schedule with a flush cannot make the other wait forever.
bool RankPass::is_in_phase(const Action& action) const {
  const bool is_forward = action.kind == ActionKind::kForward ||
                          action.kind == ActionKind::kSendForward ||
                          action.kind == ActionKind::kReceiveForward;
  return phase_ != (is_forward ? CallPhase::kBackward : CallPhase::kForward);
}

bool RankPass::reads_weights(const Action& action) const {
  const bool is_backward =
      action.kind == ActionKind::kBackward || action.kind == ActionKind::kInputGradient;
  return is_in_phase(action) &&
         (action.kind == ActionKind::kForward ||
          (is_backward && stages_.at(action.stage).planned.stage.has_backward()));
}

// The stages with streamed weights, in the order in which they compute in this phase.
std::vector<const CallStage*> RankPass::streamed_visits() const {
  std::vector<const CallStage*> visits;
  for (const Action& action : call_.program->schedule().ranks[rank_]) {
    const CallStage* stage = reads_weights(action) ? &stages_.at(action.stage).planned : nullptr;
    if (stage != nullptr && !stage->streamed.empty() &&
        (visits.empty() || visits.back() != stage)) {
      visits.push_back(stage);
    }
  }
  return visits;
}

void RankPass::await_weights(const Action& action) {
  try {
    if (stream_ && !stopped_ && reads_weights(action) &&
        stream_->enter(stages_.at(action.stage).planned)) {
      casts_.clear();  // or the copies of all streamed weights would stay
    }
  } catch (...) {
    log_failure(kNone);
  }
}

// Waits for the layer's weights, and for a more urgent call.
void RankPass::before_layer(const CallStage& stage, int layer) {
  if (surroundings_->arriving == nullptr && surroundings_->lane == 0) {
    return;
  }
  const double start_s = monotonic_s();
  if (surroundings_->arriving != nullptr) {
    surroundings_->arriving->await_weights(stage.layers.at(layer));
  }
  if (turn_) {
    turn_->give_way();
  }
  waited_s_ += monotonic_s() - start_s;
}

// Runs `pass` for each of the action's microbatches, and records it.
void RankPass::compute(const Action& action,
                       const std::function<void(LocalStage&, int64_t)>& pass) {
  if (!is_in_phase(action)) {
    return;
  }
  const double start_s = monotonic_s();
  await_weights(action);
  for (int64_t m = action.first; surroundings_->inputs != nullptr && m <= action.last; ++m) {
    surroundings_->inputs->await(m);
  }
  turn_.emplace(surroundings_->turns, surroundings_->lane == 0);
  waited_s_ = stream_ || surroundings_->turns != nullptr ? monotonic_s() - start_s : 0;
  for (int64_t microbatch = action.first; microbatch <= action.last; ++microbatch) {
    pass(stages_.at(action.stage), microbatch);
  }
  try {
    if (call_.is_timed && !stopped_) {
      synchronize(call_.program->device_of(rank_));
    }
  } catch (...) {
    log_failure(kNone);
  }
  turn_.reset();
  recorder_->add(action, start_s, monotonic_s(), waited_s_, 0);
}

Batch RankPass::load(int stage, int64_t microbatch, bool backward_follows,
                     LayerContext& context) const {
  const Call::Microbatch& part = call_.microbatches[microbatch];
  context = {.seed = call_.seed, .first_place = part.first, .backward_follows = backward_follows};
  const std::map<int, LayerPeers*>& peers = surroundings_->peers;
  context.peers = peers.contains(stage) ? peers.at(stage) : nullptr;
  return part.batch;
}

void RankPass::forward(const Action& action) {
  compute(action, [&](LocalStage& own, int64_t m) {
    const bool follows = phase_ == CallPhase::kBoth && own.planned.backward_follows;
    StagePasses::Slot& slot = own.passes.begin(action.kind, m);
    const auto load_own = [&](LayerContext& context) {
      return load(action.stage, m, follows, context);
    };
    own.passes.forward(slot, own.pass_parameters(), load_own, [&](const Batch&, const LossSums&) {
      for (const at::Tensor& output : slot.outputs) {
        if (own.planned.stage.is_last() && output.defined()) {
          // It may be a constant itself, which is unbound after the phase.
          own.result.outputs[m].push_back(output.detach());
        }
      }
    });
    own.passes.pass_outputs(slot);
  });
}

void RankPass::backward(const Action& action) {
  const bool is_whole = action.kind == ActionKind::kBackward;
  compute(action, [&](LocalStage& own, int64_t m) {
    const Stage& stage = own.planned.stage;
    StagePasses::Slot& slot = own.passes.begin(action.kind, m);
    if (is_whole) {
      before_weight_gradient(own, m);
    }
    const auto reload = [&](LayerContext& context) {
      return load(action.stage, m, is_whole, context);
    };
    own.passes.backward(action.kind, slot, own.pass_parameters(), reload, [&] {
      if (stage.is_last()) {
        slot.stash.loss_gradients = gradients_->at(m);
      }
      return LayerDone();
    });
    for (std::size_t i = 0; i < slot.input_gradients.size(); ++i) {
      const Border& input = stage.inputs()[i];
      if (input.producer == kModelInput && slot.input_gradients[i].defined()) {
        own.result.input_gradients[{input.output, m}] = std::move(slot.input_gradients[i]);
      }
    }
    own.passes.pass_gradients(slot);
    own.passes.end(action.kind, slot);
  });
}

void RankPass::weight_gradient(const Action& action) {
  compute(action, [&](LocalStage& own, int64_t m) {
    StagePasses::Slot& slot = own.passes.begin(action.kind, m);
    before_weight_gradient(own, m);
    own.passes.weight_gradient({&slot}, own.pass_parameters(), [] { return LayerDone(); });
    own.passes.end(action.kind, slot);
  });
}

void RankPass::send(const Action& action) {
  if (is_in_phase(action)) {
    stages_.at(action.stage).passes.send(action);
  }
}

void RankPass::receive(const Action& action) {
  if (is_in_phase(action)) {
    stages_.at(action.stage).passes.receive(action);
  }
}

}  // namespace millrace::internal
