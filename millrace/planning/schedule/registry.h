// The registry of schedules and what a builtin is made of. A schedule is one file, and one line in
// builtin.def or in a method's method.def; it then appears in `millrace list`, in the docs table
// and in the property tests.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/core/run_config.h"
#include "millrace/core/schedule.h"

namespace millrace {

// What a builtin's functions get: P ranks, M microbatches a step for each replica of the most
// replicated stage (1 without a flush, unless the schedule says otherwise) and V chunks.
struct ScheduleConfig {
  int num_ranks = 1;
  int num_microbatches = 1;
  // Of each stage, summing to num_ranks; empty: one. Only for schedules that deal microbatches to
  // replicas themselves (ScheduleBuiltin::deals).
  std::vector<int> replicas{};
  // Stages that a rank holds of each direction; 0: as many as the schedule takes by default.
  int chunks = 0;
  // Equal copies of the whole pipeline, each on num_ranks ranks of its own, that share every step;
  // made by make_schedule, builtins see 1.
  int copies = 1;
  // The position that holds each stage, for a schedule that takes its placement from the plan;
  // empty: `chunks` stages on each.
  std::vector<int> stage_positions{};

  // Of a schedule that deals: one stage a rank, or a replica of one.
  int num_stages() const;
  int replicas_of(int stage) const;
  // Ranks of the stages from `stage` on.
  int ranks_from(int stage) const;
  // Microbatches of a step over all replicas or copies.
  int num_parts() const;
};

// The shape of a plan for its schedule. Throws Error(kInvalidArgument) when its stages and ranks
// are not those of whole copies of that schedule's placement.
ScheduleConfig schedule_config(const Plan& plan);
// The shape that run.toml asks of a schedule that does not deal: as many equal copies as `replicas`
// says, else as fit where `stages` is set, else one on all workers, or with plan = "data-parallel"
// one on each. Throws Error(kInvalidArgument) at the key that does not fit.
ScheduleConfig schedule_config(const ParallelConfig& parallel);

// Closed forms of the paper in slots (forward f, backward b), for tests, `millrace list` and the
// report.
struct SlotFormula {
  double window_slots = 0;  // makespan of one step with a flush; of the steady period without
  double idle_slots = 0;    // over all ranks, inside that window
  bool exact = true;        // false: an upper bound of both
};

// Most (stage, microbatch) pairs whose F ran and whose B (W where the backward is split) has not.
struct StashFormula {
  std::vector<int> ranks;
  bool exact = true;  // false: upper bounds
};

// The names of a model's layers, cut after each layer that has a loss of its own.
using LayerBlocks = std::vector<std::vector<std::string>>;

// The registry's entry, or one made of a file. All functions are pure.
struct ScheduleBuiltin {
  // Action lists, stage placement, prologue/period/epilogue. Only called when offers() is empty.
  std::function<Schedule(const ScheduleConfig&)> make;
  // The reason why this (P, M, V) is refused, or nothing when it is offered.
  std::function<std::optional<std::string>(const ScheduleConfig&)> offers;
  // Weight policies that fit, the default first.
  std::function<std::vector<std::string>()> policies;
  // Closed form for forward/backward of `f`/`b` slots, halves I and W of b/2, where it is known;
  // of a config without replicas.
  std::function<std::optional<SlotFormula>(const ScheduleConfig&, double f, double b)> formula;
  std::function<StashFormula(const ScheduleConfig&)> peak_stash;
  // The formula in words, with its source: for `millrace list schedules`.
  const char* formula_text = "";
  // Whether it deals microbatches to unequal replicas of its stages, round robin; the others run in
  // equal copies.
  bool deals = false;
  int chunks = 1;      // V by default
  int directions = 1;  // ranks of one copy that hold each stage
  // Of a file that is written for one size alone: the only numbers it takes, and its stages, which
  // need not be equally many a rank. 0: any.
  int ranks = 0;
  int stages = 0;
  int microbatches = 0;
  Recompute recompute = Recompute::kNothing;  // that a file asks for
  bool only_by_name = false;                  // planner `auto` does not choose it
  // If positive, the schedule is delayed SGD with this multiple of PipeDream's delays.
  int delay_factor = 0;

  // It needs a particular model or plan, so schedules() leaves it out.
  bool needs_own_plan = false;
  bool exchanges_halos = false;  // lowering may add the actions of halo.h to it
  // The following are optional.
  // Makes a run's stages in place of [parallel] plan. No other planner may change them.
  std::function<Plan(const RunConfig&, const LayerBlocks&)> planner{};
  // Replaces the usual rules of schedule_config(), and throws as that does.
  std::function<ScheduleConfig(const Plan&)> config_of_plan{};
  // Changes the lists once they have their messages and updates, and before they get versions.
  std::function<void(LoweredSchedule&, const Plan&)> lowering_pass{};
  // The most steps by which that pass postpones an action.
  std::function<int64_t(const Plan&)> extra_steps_in_flight{};
};

struct ScheduleEntry {
  std::string name;
  std::string text;
  const ScheduleBuiltin* builtin;
};

const std::vector<ScheduleEntry>& all_schedules();
// Those that run any model, which planners and comparisons choose from.
const std::vector<ScheduleEntry>& schedules();
// Null for an unknown name, and for a file.
const ScheduleBuiltin* registered_schedule(const std::string& name);
bool schedule_has_planner(const std::string& name);
// Whether a schedule's name means a file: it ends in .sched. A method reads and writes such files
// by SCHEDULE_FILES(read, search) in its method.def. `read` has the type of find_schedule(), and
// cli::`search` that of cli::run_schedule(), whose `--name auto` it implements.
bool is_schedule_file(const std::string& name);
// Throws Error(kInvalidArgument) with the nearest known name, or what is wrong with the file.
const ScheduleEntry& find_schedule(const std::string& name);
bool has_flush(const ScheduleBuiltin& builtin);  // whether its policies are those of a flush

// Why make_schedule would refuse the config, or nothing when it would not.
std::optional<std::string> why_refused(const ScheduleEntry& entry, const ScheduleConfig& config);

// make() after the checks: kUnsupported with the schedule's own reason when it does not offer (P,
// M); `policy` empty means the default; an unfitting policy is refused, naming those that fit.
Schedule make_schedule(const std::string& name, const ScheduleConfig& config,
                       const std::string& policy = "");

}  // namespace millrace
