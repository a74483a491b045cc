// The task graph of one training iteration under a strategy, and its simulation: all of it, or
// after an edit only what comes later than the edit. One thread.
//
// Source: "Beyond Data and Model Parallelism for Deep Neural Networks" (FlexFlow), SysML 2019,
// section 5: full and delta simulation; every device and link takes tasks in the order in which
// they become ready. Of the tasks, and of what is simulated again, this much is our reconstruction:
// - A part has a forward and a backward task (task_cost.h). A third task reduces its weight
//   gradients, once it and the next holder of its weights have run backward. In a group, that task
//   also computes them. Updates are not counted.
// - A part receives what it reads of each tile that its device lacks, and gradients likewise.
// - A transfer occupies the link of the device at the end with fewer parts. In a group it occupies
//   the device itself, and so does a reduction.
// - Tasks that become ready at one moment are taken by key: transfers, then phase and operator,
//   then parts, whatever order tasks were made in.
// - delta simulation rewinds: the tasks that were ready before the earliest end among the producers
//   of what was edited cannot have changed and are kept. From there on it simulates until nothing
//   is left of the edit but a shift: every task that may still matter ended as much later (or
//   earlier) as the others, so all that follows does, up to the next task that the edit made or
//   took away, usually of the backward. What lies between is shifted, not simulated. Times are
//   whole ticks, so that adding the shift gives the same bits as simulating.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "millrace/methods/flexflow/soap.h"
#include "millrace/methods/flexflow/task_cost.h"

namespace millrace::internal {

// One task, as tests see it.
struct TaskTime {
  uint64_t key = 0;  // of all tasks of a strategy, different
  int queue = 0;     // a device, or num_devices + a device for its link
  double ready_s = 0;
  double end_s = 0;
  bool operator==(const TaskTime&) const = default;
};

class TaskGraph {
 public:
  using Edit = std::pair<int, Configuration>;  // an operator's new one

  // Builds and simulates. `problem` must outlive the graph.
  TaskGraph(const SoapProblem& problem, Strategy strategy);
  TaskGraph(const TaskGraph&) = delete;
  TaskGraph& operator=(const TaskGraph&) = delete;

  double cost_s() const { return cost_s_; }  // the last end
  double forward_s() const;                  // the last end of a forward task
  const Strategy& strategy() const { return strategy_; }
  int64_t num_tasks() const { return static_cast<int64_t>(order_.size()); }
  // Tasks simulated, and shifted, so far, by the constructor and all edits.
  int64_t num_simulated() const { return num_simulated_; }
  int64_t num_shifted() const { return num_shifted_; }

  // Gives operators, each at most once, other configurations; returns the cost. The same bits as
  // building anew. Undone by undo() until the next edit.
  double edit(const std::vector<Edit>& edits);
  // Takes the last edit back. At most once an edit.
  void undo();

  // By key.
  std::vector<TaskTime> times() const;

 private:
  static constexpr int kGone = -2;
  enum class Kind : uint32_t { kForward, kBackward, kReduce, kForwardTransfer, kBackwardTransfer };
  struct Task {
    Kind kind = Kind::kForward;
    int owner = 0;  // operator, or edge of a transfer
    int index = 0;  // part, or the part that receives a transfer
    int queue = 0;
    int waits_for = 0;  // tasks that are not done
    int place = -1;     // in before_; -1: made by the edit in work; kGone: taken away by it
    double duration_s = 0;
    uint64_t key = 0;
    double ready_s = 0;
    double end_s = 0;
  };
  // tasks: forward of each part, backward of each part, then the reduction of each, if any.
  struct OperatorTasks {
    int parts = 0;
    int shards = 0;  // parts of the parameters
    bool reduces = false;
    bool fresh = false;  // made by the edit in work
    std::vector<Task> tasks;
  };
  struct Route {
    int from = 0;  // parts
    int to = 0;
    int transfer = -1;  // in the edge's tasks; -1: nothing is sent
  };
  // One direction of an edge.
  struct Flow {
    std::vector<Route> routes;  // those from part i are first[i]..first[i + 1]
    std::vector<int> first;
    std::vector<int> arrivals;  // the number of routes to each part
  };
  struct EdgeTasks {
    bool fresh = false;
    Flow forward;
    Flow backward;
    std::vector<Task> tasks;
  };
  struct Ready {
    double ready_s = 0;
    uint64_t key = 0;
    Task* task = nullptr;
    bool operator>(const Ready& other) const {
      return ready_s != other.ready_s ? ready_s > other.ready_s : key > other.key;
    }
  };
  // A task as it was before the edit in work.
  struct Before {
    Task* task = nullptr;
    double ready_s = 0;
    double end_s = 0;
    bool gone = false;  // taken away
    bool done = false;  // simulated or shifted
  };
  // Of tasks that an edit has moved, each by its own shift.
  class LatestEnds {
   public:
    void add(double shift_s, double end_s);
    // The latest end of those that moved by another shift.
    double except_s(double shift_s) const { return shift_s == shift_s_ ? other_s_ : latest_s_; }

   private:
    double latest_s_ = 0;
    double shift_s_ = 0;  // of the latest
    double other_s_ = 0;  // the latest end with another shift
  };
  // What undo() needs.
  struct Journal {
    double cost_s = 0;
    std::vector<Edit> configurations;
    std::vector<std::pair<int, OperatorTasks>> operators;
    std::vector<std::pair<int, EdgeTasks>> edges;
    std::size_t kept = 0;  // tasks of order_
  };

  OperatorTasks make_operator(int op) const;
  EdgeTasks make_edge(int edge) const;
  Flow make_flow(int edge, Kind kind, const std::vector<TileOverlap>& overlaps,
                 std::vector<Task>& tasks) const;
  Task make_task(Kind kind, int owner, int index, int queue, double duration_s, int rank,
                 uint64_t part) const;
  double earliest_effect_s(const std::vector<Edit>& edits) const;
  void simulate_from(double begin_s);
  void rewind_all(double begin_s);
  template <typename Tasks, typename WaitsFor>
  void rewind(Tasks& block, double begin_s, const WaitsFor& waits_for);
  void release(Task& task, double end_s);
  void release_routes(EdgeTasks& edge, const Flow& flow, const Task& task, Task* receivers);
  void finish(const Task& task);
  void note_end(const Task& task);
  bool only_shifted(double& shift_s) const;
  void shift_on(double shift_s);

  const SoapProblem& problem_;
  Strategy strategy_;
  std::vector<OperatorTasks> operators_;
  std::vector<EdgeTasks> edges_;
  std::vector<Task*> order_;  // as simulated: ready_s ascends
  double cost_s_ = 0;
  int64_t num_simulated_ = 0;
  int64_t num_shifted_ = 0;
  Journal journal_;
  std::vector<Before> before_;     // behind the tasks that the edit in work keeps, as simulated
  std::vector<std::size_t> gone_;  // places of those taken away, ascending, and before_.size()
  std::size_t next_gone_ = 0;      // of these, the first that is not passed
  std::size_t passed_ = 0;         // all of before_ before it are done or gone
  int64_t ahead_ = 0;              // done behind it
  int64_t made_ = 0;               // tasks that the edit made and that are not done
  LatestEnds old_ends_;            // of the tasks that are done or passed
  LatestEnds new_ends_;
  bool shifting_ = false;
  std::vector<Task*> released_;  // while shifting
  std::vector<double> free_s_;   // of each queue
  std::vector<Ready> heap_;
};

}  // namespace millrace::internal
