// ReplanPolicy: decides when a run corrects its predictions, when it searches for another plan, and
// whether it takes one. A Trainer and a script's calls both follow it; they measure, plan and move.
//
// A change must repay its cost within the horizon. A search on few steps also exploits their noise,
// so later steps must confirm the gain, unless waiting for them costs more than the change.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/core/plan.h"

namespace millrace {

struct ReplanPace {
  std::vector<int64_t> intervals;  // steps before each correction of a layout; the last one repeats
  int64_t growth = 1;              // of the last interval, each time it repeats
  int64_t confirming_steps = 0;    // none if the intervals are long enough to average out noise
};

struct PlanChange {
  Plan plan;
  double step_s = 0;    // predicted, with the corrections from the present plan's steps
  double move_s = 0;    // of the weights
  bool reloads = true;  // whether the ranks must load new programs
};

// Returns the steps within which a change must pay. A run of unknown length is expected to go on
// for as long as it has run.
int64_t replan_horizon(int64_t steps_run, int64_t steps_left = 0);

class ReplanPolicy {
 public:
  explicit ReplanPolicy(ReplanPace pace);

  // Starts the intervals again, after the layout has changed.
  void begin_layout();
  // Also forgets the steps of earlier layouts, because the hosts or the work have changed.
  void forget();
  // The steps to measure before the next correction.
  int64_t interval() const { return layout_.interval; }
  void next_interval();

  // Returns whether steps have become much slower since the last correction, and then forgets.
  bool notice_slowdown(double step_s);
  // The step before such a slowdown, until the interval that measures it ends.
  std::optional<double> step_before_slowdown() const { return layout_.step_before_slowdown; }

  // Records a correction's measured step, and whether it found a slowed host or link.
  void note_steps(const Plan& present, double measured_s, bool has_slowed = false);
  // Record what a search took, and what a change took beyond moving weights. Until then, a search
  // is taken to be free and a reload to last one step.
  void note_search(double seconds) { search_s_ = seconds; }
  void note_reload(double seconds) { reload_s_ = seconds; }

  // Returns whether a search may find something new. `before` and `after` are the predicted times
  // around the correction: the step's, and each host's computing.
  bool wants_search(const Plan& present, const std::vector<double>& before,
                    const std::vector<double>& after);
  // Whether the last correction was made to confirm a plan, which then replaces the search.
  bool is_confirming() const { return layout_.confirming.has_value(); }
  // Returns that plan, or else the earlier plans whose steps were shorter than those of `present`.
  std::vector<Plan> plans_to_retry(const Plan& present) const;

  // Returns the index of the change to make now, if any. `present_s` is the present plan's
  // prediction. A change that needs confirming becomes the proposal instead.
  std::optional<std::size_t> choose(const Plan& present, double present_s,
                                    const std::vector<PlanChange>& changes, int64_t horizon_steps);
  bool has_proposal() const { return layout_.proposal.has_value(); }

 private:
  // What is known since the layout began.
  struct LayoutState {
    int64_t interval = 0;
    std::size_t num_intervals = 0;  // that have begun
    std::optional<double> measured_s{};
    std::optional<double> step_before_slowdown{};
    bool has_slowed = false;
    std::vector<double> searched{};  // the predicted times at the last search
    std::optional<Plan> proposal{};
    std::optional<Plan> confirming{};
  };

  std::optional<double> measured_s(const Plan& plan) const;
  double gain_s(const Plan& present, double present_s, const PlanChange& change) const;
  double cost_s(double present_s, const PlanChange& change) const;

  ReplanPace pace_;
  LayoutState layout_;
  std::vector<std::pair<Plan, double>> history_;  // each layout's measured step
  double search_s_ = 0;
  std::optional<double> reload_s_;
};

}  // namespace millrace
