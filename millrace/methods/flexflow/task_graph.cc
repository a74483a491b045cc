#include "millrace/methods/flexflow/task_graph.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>

namespace millrace::internal {
namespace {

constexpr double kNoTime = std::numeric_limits<double>::infinity();

template <typename Block>
void mark(Block& block, int place) {
  for (auto& task : block.tasks) {
    task.place = place;
  }
}

}  // namespace

TaskGraph::TaskGraph(const SoapProblem& problem, Strategy strategy)
    : problem_(problem), strategy_(std::move(strategy)) {
  const auto devices = static_cast<std::size_t>(problem_.num_devices);
  free_s_.resize(2 * devices);
  for (std::size_t op = 0; op < problem_.operators.size(); ++op) {
    operators_.push_back(make_operator(static_cast<int>(op)));
  }
  for (std::size_t edge = 0; edge < problem_.edges.size(); ++edge) {
    edges_.push_back(make_edge(static_cast<int>(edge)));
  }
  simulate_from(0);
}

TaskGraph::Task TaskGraph::make_task(Kind kind, int owner, int index, int queue, double duration_s,
                                     int rank, uint64_t part) const {
  Task task;
  task.kind = kind;
  task.owner = owner;
  task.index = index;
  task.queue = queue;
  task.duration_s = problem_.tick_s > 0
                        ? std::nearbyint(duration_s / problem_.tick_s) * problem_.tick_s
                        : duration_s;
  task.key = (static_cast<uint64_t>(rank) << 32U) | part;
  task.ready_s = kNoTime;  // not simulated
  return task;
}

TaskGraph::OperatorTasks TaskGraph::make_operator(int op) const {
  const Configuration& configuration = strategy_[op];
  const TaskCost cost = task_cost(problem_, op, configuration);
  const int num_operators = static_cast<int>(problem_.operators.size());
  OperatorTasks block;
  block.fresh = true;
  block.parts = num_parts(configuration.degrees);
  block.shards = configuration.degrees.channels;
  const double later_s = problem_.is_group ? cost.weight_gradient.compute_s : 0;
  block.reduces = later_s > 0 || cost.weight_gradient.messages_s > 0;
  block.tasks.reserve(static_cast<std::size_t>(block.parts) * (block.reduces ? 3 : 2));
  const auto add = [&](Kind kind, const TaskCost::Seconds& seconds, int rank) {
    const int first_queue = kind == Kind::kReduce && !problem_.is_group ? problem_.num_devices : 0;
    for (int part = 0; part < block.parts; ++part) {
      const int device = configuration.device(part, problem_.num_devices);
      block.tasks.push_back(
          make_task(kind, op, part, first_queue + device,
                    seconds.compute_s / problem_.speeds[device] + seconds.messages_s,
                    2 * static_cast<int>(problem_.edges.size()) + rank, part));
    }
  };
  TaskCost::Seconds backward = cost.input_gradient;
  backward.compute_s += cost.weight_gradient.compute_s - later_s;
  const int backward_rank = 3 * num_operators - 2 * op;
  add(Kind::kForward, cost.forward, op);
  add(Kind::kBackward, backward, backward_rank);
  if (block.reduces) {
    add(Kind::kReduce, {later_s, cost.weight_gradient.messages_s}, backward_rank + 1);
  }
  return block;
}

// The channels of a tile hold equal copies of it. The sender is chosen as in
// model/transforms/tiles.
TaskGraph::Flow TaskGraph::make_flow(int edge, Kind kind, const std::vector<TileOverlap>& overlaps,
                                     std::vector<Task>& tasks) const {
  const auto [producer, consumer] = problem_.edges[edge];
  const bool back = kind == Kind::kBackwardTransfer;
  const Configuration& from = strategy_[back ? consumer : producer];
  const Configuration& to = strategy_[back ? producer : consumer];
  const bool sends =
      !back || !problem_.is_group || problem_.operators[consumer].profile.input_gradient_s > 0;
  const bool fans_out = num_parts(from.degrees) < num_parts(to.degrees);
  const int devices = problem_.num_devices;
  const int copies = from.degrees.channels;
  std::vector<int> part_on(devices, -1);
  for (int part = 0; part < num_parts(from.degrees); ++part) {
    part_on[from.device(part, devices)] = part;
  }
  Flow flow{
      {}, std::vector<int>(num_parts(from.degrees) + 1), std::vector<int>(num_parts(to.degrees))};
  for (const TileOverlap& overlap : overlaps) {
    const int tile = back ? overlap.consumer : overlap.producer;
    const int first = (back ? overlap.producer : overlap.consumer) * to.degrees.channels;
    for (int part = first; part < first + to.degrees.channels; ++part) {
      const int here = to.device(part, devices);
      const bool has_tile = part_on[here] >= 0 && part_on[here] / copies == tile;
      Route route{has_tile ? part_on[here] : tile * copies + here % copies, part, -1};
      if (sends && !has_tile) {
        const int there = from.device(route.from, devices);
        route.transfer = static_cast<int>(tasks.size());
        tasks.push_back(make_task(
            kind, edge, part, (problem_.is_group ? 0 : devices) + (fans_out ? there : here),
            problem_.link(there, here).transfer_s(overlap.bytes), 2 * edge + (back ? 1 : 0),
            static_cast<uint64_t>(route.from) * devices + part));
      }
      flow.routes.push_back(route);
      ++flow.first[route.from + 1];
      ++flow.arrivals[part];
    }
  }
  std::ranges::sort(flow.routes, {}, &Route::from);
  std::partial_sum(flow.first.begin(), flow.first.end(), flow.first.begin());
  return flow;
}

TaskGraph::EdgeTasks TaskGraph::make_edge(int edge) const {
  const std::vector<TileOverlap> overlaps =
      tile_overlaps(problem_, problem_.edges[edge], strategy_);
  EdgeTasks block;
  block.fresh = true;
  block.forward = make_flow(edge, Kind::kForwardTransfer, overlaps, block.tasks);
  block.backward = make_flow(edge, Kind::kBackwardTransfer, overlaps, block.tasks);
  return block;
}

double TaskGraph::forward_s() const {
  double end_s = 0;
  for (const Task* task : order_) {
    end_s = task->kind == Kind::kForward ? std::max(end_s, task->end_s) : end_s;
  }
  return end_s;
}

double TaskGraph::earliest_effect_s(const std::vector<Edit>& edits) const {
  double earliest_s = kNoTime;
  for (const auto& [op, configuration] : edits) {
    if (problem_.incoming[op].empty()) {
      return 0;
    }
    for (const int edge : problem_.incoming[op]) {
      const OperatorTasks& producer = operators_[problem_.edges[edge].from];
      for (int part = 0; part < producer.parts; ++part) {
        earliest_s = std::min(earliest_s, producer.tasks[part].end_s);
      }
    }
  }
  return earliest_s;
}

double TaskGraph::edit(const std::vector<Edit>& edits) {
  const double begin_s = earliest_effect_s(edits);
  journal_.cost_s = cost_s_;
  journal_.configurations.clear();
  journal_.operators.clear();
  journal_.edges.clear();
  for (const auto& [op, configuration] : edits) {
    journal_.configurations.emplace_back(op, strategy_[op]);
    strategy_[op] = configuration;
  }
  for (const auto& [op, configuration] : edits) {
    journal_.operators.emplace_back(op, std::exchange(operators_[op], make_operator(op)));
    for (const auto* edges : {&problem_.incoming[op], &problem_.outgoing[op]}) {
      for (const int edge : *edges) {
        if (!edges_[edge].fresh) {  // else made for another operator of this edit
          journal_.edges.emplace_back(edge, std::exchange(edges_[edge], make_edge(edge)));
        }
      }
    }
  }
  for (auto& [op, block] : journal_.operators) {
    mark(block, kGone);
  }
  for (auto& [edge, block] : journal_.edges) {
    mark(block, kGone);
  }
  simulate_from(begin_s);
  return cost_s_;
}

void TaskGraph::undo() {
  for (auto& [op, configuration] : journal_.configurations) {
    strategy_[op] = std::move(configuration);
  }
  for (auto& [op, block] : journal_.operators) {
    operators_[op] = std::move(block);
  }
  for (auto& [edge, block] : journal_.edges) {
    edges_[edge] = std::move(block);
  }
  order_.resize(journal_.kept);
  for (const Before& before : before_) {
    before.task->ready_s = before.ready_s;
    before.task->end_s = before.end_s;
    order_.push_back(before.task);
  }
  cost_s_ = journal_.cost_s;
}

std::vector<TaskTime> TaskGraph::times() const {
  std::vector<TaskTime> all;
  for (const Task* task : order_) {
    all.push_back({task->key, task->queue, task->ready_s, task->end_s});
  }
  std::sort(all.begin(), all.end(),
            [](const TaskTime& a, const TaskTime& b) { return a.key < b.key; });
  return all;
}

}  // namespace millrace::internal
