// The engine's half that runs rules: their tasks at the schedule's actions, their messages, and the
// order of time where they need one.
#include <fmt/format.h>

#include <algorithm>
#include <tuple>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/planning/rule/buckets.h"
#include "millrace/planning/sim/internal/engine.h"

namespace millrace::internal {
namespace {

// A backward pass and the all-reduces of its finished layers on one core. While an all-reduce is
// under way it takes a constant share of the core, and the pass gets the rest.
class CoreSharing {
 public:
  CoreSharing() = default;
  // The all-reduce of the whole gradient lasts `whole_s`, and needs the core for `core_s`.
  CoreSharing(double whole_s, double core_s)
      : whole_s_(whole_s), share_(core_s < whole_s ? core_s / whole_s : 1) {}

  void start(double fraction_of_gradient) { backlog_s_ += fraction_of_gradient * whole_s_; }

  // How late the pass is when it has computed for `computed_s`, which must not decrease.
  double delay_at(double computed_s) {
    const double work_s = computed_s - std::exchange(computed_s_, computed_s);
    const double shared_s = share_ < 1 ? std::min(backlog_s_, work_s / (1 - share_)) : backlog_s_;
    backlog_s_ -= shared_s;
    delay_s_ += share_ * shared_s;
    return delay_s_;
  }

 private:
  double whole_s_ = 0;
  double share_ = 0;
  double backlog_s_ = 0;
  double computed_s_ = 0;
  double delay_s_ = 0;
};

}  // namespace

// --- fused updates

// How long an all-reduce in the background needs the core of each of its ranks.
double Engine::reduction_core_s(const std::vector<int>& ranks, double bytes) const {
  const double sent = 2 * bytes * (1 - 1 / static_cast<double>(ranks.size()));
  return sent * input_.core_s_per_sent_byte;
}

bool Engine::shares_update(const std::vector<int>& ranks) const {
  const std::vector<int>& nodes = input_.node_of_rank;
  const auto is_local = [&](int rank) { return nodes[rank] == nodes[ranks.front()]; };
  return input_.shares_updates && !input_.own_rule && input_.rule == "bsp" &&
         input_.bucket_bytes == 0 && (nodes.empty() || std::ranges::all_of(ranks, is_local));
}

// In a shared update a replica updates its share, and passes over that share of the others'
// gradients and weights. Where that was not measured, these passes count as an all-reduce, which
// moves as much memory.
double Engine::replica_update_s(const std::vector<int>& ranks, const StageCost& cost) const {
  if (!shares_update(ranks)) {
    return cost.update_s;
  }
  if (cost.shared_update_s > 0) {
    return cost.shared_update_s;
  }
  return cost.update_s / static_cast<double>(ranks.size()) +
         all_reduce_s(ranks, static_cast<double>(cost.parameter_bytes));
}

StagePorts::UpdateFusion Engine::fusion_of(const std::vector<int>& ranks,
                                           const StageCost& cost) const {
  if (shares_update(ranks)) {
    return {.sums_in_update = input_.fuses_updates};
  }
  if (!input_.fuses_updates || input_.own_rule ||
      !updates_by_bucket(input_.rule, input_.rule_options, input_.bucket_bytes)) {
    return {};
  }
  const auto bytes = static_cast<double>(cost.parameter_bytes);
  const double whole_s = all_reduce_s(ranks, bytes);
  const double core_s = reduction_core_s(ranks, bytes);
  return {.overlapped = core_s < whole_s ? 1 - core_s / whole_s : 0.0};
}

// --- where rules act

// Goes on with the task under way, or with a new one. True when it ended.
template <class MakeTask>
bool Engine::run_task(Held& held, double at_s, const MakeTask& make_task) {
  if (!held.port->has_task()) {
    held.port->begin_task(make_task(), at_s);
  }
  return held.port->go_on();
}

bool Engine::begin(int rank) {
  RankState& state = states_[rank];
  Held& held = state.held[state.num_begun];
  if (!run_task(held, state.clock_s, [&held] { return held.rule->begin(*held.port); })) {
    return false;
  }
  pass_time(rank, held);
  ++state.num_begun;
  return true;
}

bool Engine::end(int rank) {
  RankState& state = states_[rank];
  Held& held = state.held[state.num_ended];
  if (!run_task(held, state.clock_s, [&held] { return held.rule->finish(*held.port); })) {
    return false;
  }
  pass_time(rank, held);
  ++state.num_ended;
  return true;
}

// Of a task outside the schedule's actions: no event, but part of the totals.
void Engine::pass_time(int rank, Held& held) {
  RankTrace& trace = runs_[rank].trace;
  const double wait_s = held.port->take_wait_s();
  held.port->take_bytes();
  trace.count(ActionKind::kReduce, held.port->now_s() - states_[rank].clock_s - wait_s, wait_s);
  states_[rank].clock_s = held.port->now_s();
}

// Tells the rule of the pieces of a gradient as they become final, in the last of the microbatches
// that `action` computes. Returns how much longer the action takes, because it shares its core
// with their reductions.
double Engine::announce(Held& held, double start_s, double work_s, const Action& action) {
  const StageCost& cost = input_.costs[held.stage];
  const auto tell = [&held](Range range, double at_s) {
    held.port->run_aside(held.rule->gradients_ready(*held.port, range, false), at_s);
  };
  held.announced = true;
  if (cost.pieces.empty()) {
    tell({0, held.port->num_elements()}, start_s + work_s);
    return 0;
  }
  CoreSharing core;
  if (input_.core_s_per_sent_byte > 0) {
    std::vector<int> ranks = input_.lowered.stage_ranks[held.stage];
    std::ranges::sort(ranks);
    const auto bytes = static_cast<double>(cost.parameter_bytes);
    core = CoreSharing(all_reduce_s(ranks, bytes), reduction_core_s(ranks, bytes));
  }
  const double one_s =
      work_s / static_cast<double>(std::max<int64_t>(action.num_microbatches(), 1));
  const double last_s = start_s + (work_s - one_s);
  for (const GradientPiece& piece : cost.pieces) {
    const bool half = action.kind == ActionKind::kWeightGradient;
    const double done_s = one_s * (half ? piece.half_done : piece.done);
    tell(piece.range, last_s + done_s + core.delay_at(done_s));
    core.start(static_cast<double>(piece.range.size()) /
               static_cast<double>(held.port->num_elements()));
  }
  return core.delay_at(one_s);
}

bool Engine::reduce(int rank) {
  const RunAction& run = next_action(rank);
  const Action& action = run.action;
  RankState& state = states_[rank];
  Held* held = find_held(rank, action.stage);
  if (held == nullptr) {  // nobody to exchange with
    record(rank, state.clock_s, state.clock_s + input_.cluster.action_overhead_s, 0, 0);
    return true;
  }
  SimPort& port = *held->port;
  Range range{0, port.num_elements()};
  if (!port.has_task()) {
    port.set_update(update_of(rank, *held, run.index, run.step));
    if (!held->ends_update.empty()) {
      if (!held->announced) {  // the replica had no microbatch in this update
        announce(*held, state.clock_s, 0, action);
      }
      held->announced = false;
      range = {0, 0};
    }
  }
  if (!run_task(*held, state.clock_s,
                [&] { return held->rule->gradients_ready(port, range, true); })) {
    return false;
  }
  record(rank, state.clock_s, port.now_s() + input_.cluster.action_overhead_s, port.take_wait_s(),
         port.take_bytes());
  return true;
}

bool Engine::step(int rank) {
  const RunAction& run = next_action(rank);
  const double start_s = states_[rank].clock_s;
  const int stage = run.action.stage;
  Held* held = find_held(rank, stage);
  if (held == nullptr) {
    const double work_s = input_.costs[stage].update_s / input_.cluster.speed_of(rank);
    record(rank, start_s, start_s + work_s + input_.cluster.action_overhead_s, 0, 0);
    return true;
  }
  SimPort& port = *held->port;
  if (!port.has_task()) {
    port.set_update(update_of(rank, *held, run.index, run.step));
  }
  if (!run_task(*held, start_s, [&] { return held->rule->step(port); })) {
    return false;
  }
  record(rank, start_s, port.now_s() + input_.cluster.action_overhead_s, port.take_wait_s(),
         port.take_bytes());
  return true;
}

// The update that the REDUCE or STEP at place `index` of the list belongs to. In a list that is
// repeated, `step` says which repeat it is.
Update Engine::update_of(int rank, const Held& held, std::size_t index, int64_t step) const {
  const LoweredSchedule& lowered = input_.lowered;
  const Action& action = lowered.ranks[rank][index];
  const double each = input_.batch / static_cast<double>(lowered.microbatches_per_step);
  constexpr double kLearningRate = 0.1;  // no rule's timing depends on it
  Update update{.step = step, .samples = input_.batch, .own_samples = 0, .lr = kLearningRate};
  auto first = held.microbatches.begin();
  auto last = held.microbatches.end();
  if (action.first != kNone) {
    update.samples = each * static_cast<double>(action.num_microbatches());
    first = std::lower_bound(first, last, action.first);
    last = std::upper_bound(first, last, action.last);
    if (!lowered.flush) {
      update.step = std::min(action.last / lowered.microbatches_per_step, input_.num_steps - 1);
    }
  }
  update.own_samples = each * static_cast<double>(last - first);
  return update;
}

Engine::Held* Engine::find_held(int rank, int stage) {
  for (Held& held : states_[rank].held) {
    if (held.stage == stage) {
      return &held;
    }
  }
  return nullptr;
}

// --- messages and the order of time

bool Engine::Turn::operator<(const Turn& other) const {
  const auto place = [](const Turn& turn) {
    const int last = turn.looking != nullptr ? 2 : turn.asking >= 0 ? 1 : 0;
    return std::tuple(turn.time_s, last, turn.asking, turn.entity);
  };
  return place(other) < place(*this);
}

bool Engine::LeavesLater::operator()(const Letter& a, const Letter& b) const {
  const auto place = [](const Letter& letter) {
    return std::tuple(letter.sent_s, letter.from->stage(), letter.from->member(), letter.number);
  };
  return place(b) < place(a);
}

void Engine::dispatch(const Letter& letter) {
  if (keeps_order_) {
    leaving_.push(letter);
    return;
  }
  Letter carried = letter;
  carried.arrival_s = links_.carry(letter.from->rank(), letter.to->rank(), letter.sent_s,
                                   static_cast<double>(letter.bytes));
  letter.to->deliver(carried);
}

void Engine::wake(SimPort& port, double at_s, bool looks) {
  if (!keeps_order_) {
    ready_.push_back(port.rank());
    return;
  }
  const bool is_server = port.member() == Port::kServer;
  const int entity = is_server ? static_cast<int>(runs_.size()) + port.stage() : port.rank();
  turns_.push({std::max(now_s_, at_s), entity, -1, looks ? &port : nullptr});
}

void Engine::give_turn(int rank, double at_s) {
  turns_.push({at_s, rank, asks(rank) ? parts_->copy_of(rank) : -1, nullptr});
}

// At equal times messages leave first and looks come last, so that who looks sees all that is there
// by then; before them those ask for parts who do so at that time, in the order of replicas.
void Engine::run_ordered() {
  const int num_ranks = static_cast<int>(runs_.size());
  for (int rank = 0; rank < num_ranks; ++rank) {
    give_turn(rank, 0);
  }
  for (int stage = 0; stage < input_.lowered.num_stages; ++stage) {
    if (stages_[stage] != nullptr && stages_[stage]->serves()) {
      SimPort& server = stages_[stage]->port(Port::kServer);
      const int first = stages_[stage]->port(0).rank();
      server.begin_task(find_held(first, stage)->rule->serve(server), 0);
      turns_.push({0, num_ranks + stage, -1, nullptr});
    }
  }
  while (!turns_.empty() || !leaving_.empty()) {
    if (!leaving_.empty() && (turns_.empty() || leaving_.top().sent_s <= turns_.top().time_s)) {
      Letter letter = leaving_.top();
      leaving_.pop();
      now_s_ = letter.sent_s;
      letter.arrival_s = links_.carry(letter.from->rank(), letter.to->rank(), now_s_,
                                      static_cast<double>(letter.bytes));
      letter.to->deliver(letter);
    } else {
      const Turn turn = turns_.top();
      turns_.pop();
      now_s_ = turn.time_s;
      take_turn(turn);
    }
  }
}

void Engine::take_turn(const Turn& turn) {
  // A port may have been given several turns to look, and needed the first only.
  if (turn.looking != nullptr && !turn.looking->look_at(turn.time_s)) {
    return;
  }
  const int num_ranks = static_cast<int>(runs_.size());
  if (turn.entity >= num_ranks) {
    stages_[turn.entity - num_ranks]->port(Port::kServer).go_on();
    return;
  }
  if (!is_done(turn.entity) && advance(turn.entity) && !is_done(turn.entity)) {
    give_turn(turn.entity, states_[turn.entity].clock_s);
  }
}

}  // namespace millrace::internal
