// A parsed .sched file at one size P, M, V: the values of its names, the statements that they
// choose, its loops and its placement. build.h turns it into action lists.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/methods/schedule_language/syntax.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace::language {

// Turns of all loops of one schedule; more would be a slip, and take minutes.
constexpr int64_t kMostTurns = 20'000'000;

// V where the config leaves it open.
int default_chunks(const Program& program);

// The statements that P, M and V choose.
struct Chosen {
  std::vector<const Statement*> lets;
  const Statement* forwards = nullptr;
  const Statement* backwards = nullptr;
  const Statement* order = nullptr;
  const Statement* list = nullptr;
  const Statement* actions = nullptr;
  const Statement* warm_up = nullptr;
  const Statement* interleave = nullptr;
  const Statement* in_flight = nullptr;
  const Statement* split = nullptr;
};

class Instance {
 public:
  // `program` must outlive it.
  Instance(const Program& program, const ScheduleConfig& config);

  const Program& program() const { return program_; }
  const ScheduleConfig& config() const { return config_; }  // with its chunks set
  Values& values() { return values_; }
  const Chosen& chosen() const { return chosen_; }

  // The first requirement that does not hold, or null.
  const Requirement* broken_requirement() const;
  // The ranks of all stages, of each direction. Call it once.
  std::vector<std::vector<int>> routes();

  // Sets `rank` and the names that depend on it.
  void set_rank(int rank);
  // Counts one loop iteration against kMostTurns.
  void turn(Spot spot);

  // Calls visit(step) for every step that does something, in order.
  template <typename Visit>
  void walk(const std::vector<Step>& steps, const Visit& visit) {
    for (const Step& step : steps) {
      switch (step.kind) {
        case Step::Kind::kAction:
        case Step::Kind::kRank:
          turn(step.spot);
          visit(step);
          break;
        case Step::Kind::kFor: {
          const int64_t end = values_.of(step.values[1]);
          for (int64_t value = values_.of(step.values[0]); value < end; ++value) {
            turn(step.spot);
            values_.set(step.slot, value);
            walk(step.body, visit);
          }
          break;
        }
        case Step::Kind::kRepeat:
          for (int64_t left = values_.of(step.values[0]); left > 0; --left) {
            turn(step.spot);
            walk(step.body, visit);
          }
          break;
        case Step::Kind::kIf:
          walk(values_.of(step.values[0]) != 0 ? step.body : step.otherwise, visit);
          break;
      }
    }
  }

  Error refuse(Spot spot, const std::string& message) const;
  std::string shape() const;  // "P = 2, M = 4, V = 1"

 private:
  void choose(const std::vector<Statement>& statements);
  void count_stages(int64_t count, Spot spot);
  void lay(const std::vector<Step>& steps, std::vector<int>& route);

  const Program& program_;
  ScheduleConfig config_;
  Values values_;
  Chosen chosen_;
  int64_t turns_ = 0;
  int64_t num_stages_ = 0;  // of all directions
};

}  // namespace millrace::language
