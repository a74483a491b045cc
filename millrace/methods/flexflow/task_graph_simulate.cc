// How the task graph is simulated after an edit: rewound, simulated, shifted. The rest of it stands
// in task_graph.cc.
#include <algorithm>
#include <functional>
#include <limits>

#include "millrace/methods/flexflow/task_graph.h"

namespace millrace::internal {
namespace {

constexpr int kDone = std::numeric_limits<int>::max();  // waits_for of tasks that are kept
constexpr double kNoShift = std::numeric_limits<double>::infinity();  // of tasks made or gone
constexpr std::size_t kWorthShifting = 16;                            // tasks

}  // namespace

template <typename Tasks, typename WaitsFor>
void TaskGraph::rewind(Tasks& block, double begin_s, const WaitsFor& waits_for) {
  for (Task& task : block.tasks) {
    if (task.ready_s < begin_s) {
      task.waits_for = kDone;
      continue;
    }
    task.ready_s = 0;
    task.waits_for = waits_for(task);
    if (task.waits_for == 0) {
      heap_.push_back({0, task.key, &task});
    }
  }
  if (block.fresh) {
    made_ += static_cast<int64_t>(block.tasks.size());
    block.fresh = false;
  }
}

// Every task that is not kept waits for its predecessors again.
void TaskGraph::rewind_all(double begin_s) {
  heap_.clear();
  made_ = 0;
  for (std::size_t op = 0; op < operators_.size(); ++op) {
    const std::vector<int>& incoming = problem_.incoming[op];
    const std::vector<int>& outgoing = problem_.outgoing[op];
    rewind(operators_[op], begin_s, [&](const Task& task) {
      if (task.kind == Kind::kReduce) {
        return 2;
      }
      int count = 0;
      if (task.kind == Kind::kForward) {
        for (const int edge : incoming) {
          count += edges_[edge].forward.arrivals[task.index];
        }
        return count;
      }
      for (const int edge : outgoing) {
        count += edges_[edge].backward.arrivals[task.index];
      }
      return count + 1;  // and its own forward
    });
  }
  for (EdgeTasks& edge : edges_) {
    rewind(edge, begin_s, [](const Task&) { return 1; });
  }
}

void TaskGraph::simulate_from(double begin_s) {
  const auto kept = std::partition_point(order_.begin(), order_.end(), [begin_s](const Task* task) {
    return task->ready_s < begin_s;
  });
  journal_.kept = static_cast<std::size_t>(kept - order_.begin());
  before_.clear();
  gone_.clear();
  for (auto task = kept; task != order_.end(); ++task) {
    const bool gone = (*task)->place == kGone;
    if (gone) {
      gone_.push_back(before_.size());
    }
    (*task)->place = static_cast<int>(before_.size());
    before_.push_back({*task, (*task)->ready_s, (*task)->end_s, gone, false});
  }
  gone_.push_back(before_.size());
  next_gone_ = 0;
  passed_ = 0;
  ahead_ = 0;
  order_.resize(journal_.kept);
  rewind_all(begin_s);

  cost_s_ = 0;
  for (const Task* task : order_) {
    free_s_[task->queue] = task->end_s;
    cost_s_ = std::max(cost_s_, task->end_s);
    finish(*task);
  }
  old_ends_ = {};
  old_ends_.add(0, cost_s_);  // what is kept is shifted by nothing
  new_ends_ = old_ends_;
  std::make_heap(heap_.begin(), heap_.end(), std::greater<>());
  while (!heap_.empty()) {
    double shift_s = 0;
    if (only_shifted(shift_s)) {
      shift_on(shift_s);
      continue;
    }
    Task& task = *heap_.front().task;
    std::pop_heap(heap_.begin(), heap_.end(), std::greater<>());
    heap_.pop_back();
    double& free_s = free_s_[task.queue];
    free_s = task.end_s = std::max(task.ready_s, free_s) + task.duration_s;
    cost_s_ = std::max(cost_s_, task.end_s);
    order_.push_back(&task);
    note_end(task);
    finish(task);
    ++num_simulated_;
  }
  std::ranges::fill(free_s_, 0.0);
}

// Of a task just simulated.
void TaskGraph::note_end(const Task& task) {
  if (task.place < 0) {
    --made_;
    new_ends_.add(kNoShift, task.end_s);
    return;
  }
  Before& before = before_[task.place];
  before.done = true;
  ++ahead_;
  for (; passed_ < before_.size() && (before_[passed_].done || before_[passed_].gone); ++passed_) {
    if (before_[passed_].gone) {
      old_ends_.add(kNoShift, before_[passed_].end_s);
      ++next_gone_;
    } else {
      --ahead_;
    }
  }
  const double shift_s = task.end_s - before.end_s;
  old_ends_.add(shift_s, before.end_s);
  new_ends_.add(shift_s, task.end_s);
}

void TaskGraph::LatestEnds::add(double shift_s, double end_s) {
  if (shift_s != shift_s_) {
    other_s_ = std::max(other_s_, std::min(latest_s_, end_s));
  }
  if (end_s > latest_s_) {
    latest_s_ = end_s;
    shift_s_ = shift_s;
  }
}

// Whether all that follows happens as before, `shift_s` later. It does when the same tasks are done
// as were then, when the next one comes that much later, and when of the tasks done only those
// that ended that much later, too, end after it has become ready: nothing else that was done can
// have a say in when a later task is ready, or its queue free.
bool TaskGraph::only_shifted(double& shift_s) const {
  if (ahead_ != 0 || gone_[next_gone_] - std::min(passed_, gone_[next_gone_]) < kWorthShifting) {
    return false;
  }
  const Before& next = before_[passed_];
  if (heap_.front().task != next.task) {
    return false;
  }
  const double ready_s = heap_.front().ready_s;
  shift_s = ready_s - next.ready_s;
  return old_ends_.except_s(shift_s) <= next.ready_s && new_ends_.except_s(shift_s) <= ready_s;
}

// Shifts what comes next, up to a task that is gone or to one that the edit made. Tasks are
// released as ever, since some may be left behind that.
void TaskGraph::shift_on(double shift_s) {
  const auto made = std::partition(heap_.begin(), heap_.end(),
                                   [](const Ready& ready) { return ready.task->place < 0; });
  released_.clear();
  for (auto ready = made; ready != heap_.end(); ++ready) {
    released_.push_back(ready->task);
  }
  heap_.erase(made, heap_.end());
  std::make_heap(heap_.begin(), heap_.end(), std::greater<>());
  const bool to_the_end = made_ == 0 && gone_[next_gone_] == before_.size();
  const std::size_t begin = passed_;
  double old_end_s = 0;
  double new_end_s = 0;
  shifting_ = true;
  for (; passed_ < gone_[next_gone_]; ++passed_) {
    Before& before = before_[passed_];
    Task& task = *before.task;
    const double ready_s = before.ready_s + shift_s;
    if ((!to_the_end && task.waits_for > 0) ||  // for a task that the edit made
        (!heap_.empty() && Ready{ready_s, task.key, &task} > heap_.front())) {
      break;
    }
    before.done = true;
    task.ready_s = ready_s;
    free_s_[task.queue] = task.end_s = before.end_s + shift_s;
    old_end_s = std::max(old_end_s, before.end_s);
    new_end_s = std::max(new_end_s, task.end_s);
    order_.push_back(&task);
    if (!to_the_end) {
      finish(task);
    }
  }
  shifting_ = false;
  cost_s_ = std::max(cost_s_, new_end_s);
  old_ends_.add(shift_s, old_end_s);
  new_ends_.add(shift_s, new_end_s);
  num_shifted_ += static_cast<int64_t>(passed_ - begin);
  if (to_the_end) {
    return;
  }
  for (; passed_ < before_.size() && before_[passed_].gone; ++passed_) {
    old_ends_.add(kNoShift, before_[passed_].end_s);
    ++next_gone_;
  }
  for (Task* task : released_) {
    if (!before_[task->place].done) {
      heap_.push_back({task->ready_s, task->key, task});
      std::push_heap(heap_.begin(), heap_.end(), std::greater<>());
    }
  }
}

void TaskGraph::release(Task& task, double end_s) {
  task.ready_s = std::max(task.ready_s, end_s);
  if (--task.waits_for > 0) {
    return;
  }
  if (shifting_ && task.place >= 0) {
    released_.push_back(&task);
  } else {
    heap_.push_back({task.ready_s, task.key, &task});
    std::push_heap(heap_.begin(), heap_.end(), std::greater<>());
  }
}

void TaskGraph::release_routes(EdgeTasks& edge, const Flow& flow, const Task& task,
                               Task* receivers) {
  for (int k = flow.first[task.index]; k < flow.first[task.index + 1]; ++k) {
    const Route& route = flow.routes[k];
    release(route.transfer >= 0 ? edge.tasks[route.transfer] : receivers[route.to], task.end_s);
  }
}

void TaskGraph::finish(const Task& task) {
  switch (task.kind) {
    case Kind::kForward: {
      OperatorTasks& self = operators_[task.owner];
      release(self.tasks[self.parts + task.index], task.end_s);
      for (const int e : problem_.outgoing[task.owner]) {
        release_routes(edges_[e], edges_[e].forward, task,
                       operators_[problem_.edges[e].to].tasks.data());
      }
      return;
    }
    case Kind::kBackward: {
      OperatorTasks& self = operators_[task.owner];
      if (self.reduces) {
        const int before = (task.index + self.parts - self.shards) % self.parts;
        release(self.tasks[2 * self.parts + task.index], task.end_s);
        release(self.tasks[2 * self.parts + before], task.end_s);
      }
      for (const int e : problem_.incoming[task.owner]) {
        OperatorTasks& producer = operators_[problem_.edges[e].from];
        release_routes(edges_[e], edges_[e].backward, task, &producer.tasks[producer.parts]);
      }
      return;
    }
    case Kind::kForwardTransfer: {
      release(operators_[problem_.edges[task.owner].to].tasks[task.index], task.end_s);
      return;
    }
    case Kind::kBackwardTransfer: {
      OperatorTasks& producer = operators_[problem_.edges[task.owner].from];
      release(producer.tasks[producer.parts + task.index], task.end_s);
      return;
    }
    case Kind::kReduce:
      return;
  }
}

}  // namespace millrace::internal
