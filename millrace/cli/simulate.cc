// millrace simulate: step time, bubble and memory of each rank, predicted.
#include "millrace/planning/sim/simulate.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <memory>

#include "millrace/base/counted.h"
#include "millrace/base/file.h"
#include "millrace/base/rate.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/cli/commands.h"
#include "millrace/cli/picture.h"
#include "millrace/cli/profile_source.h"
#include "millrace/cli/schedule_source.h"
#include "millrace/core/cluster.h"
#include "millrace/core/profile.h"
#include "millrace/core/run_config.h"
#include "millrace/planning/config/command_hooks.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/planning/schedule/validate.h"
#include "millrace/planning/sim/link_codecs.h"
#include "millrace/planning/sim/reductions.h"
#include "millrace/planning/sim/split.h"

namespace millrace::cli {
namespace {

Error simulation_error(std::string message) {
  return {ErrorCode::kInvalidArgument, std::move(message)};
}

// A simulation and what it was asked about.
struct Answer {
  ChosenSchedule chosen;
  Simulation simulation;
  std::optional<Slots> slots;          // times are slots, not seconds
  std::optional<SlotFormula> formula;  // the closed form for these slots
  std::optional<int64_t> batch;        // samples of a minibatch
  std::vector<std::string> notes;
};

bool in_slots(const SimulateArgs& args) {
  const bool profile = !args.profile.empty();
  if (profile != !args.cluster.empty()) {
    throw simulation_error(
        "--profile and --cluster must be used together; give both, or use --slots F:B instead");
  }
  if (profile && !args.slots.empty()) {
    throw simulation_error("--slots and --profile exclude each other; give one");
  }
  if (profile && args.source.plan.empty()) {
    throw simulation_error(
        "--profile needs a plan that assigns layers to stages; create one with `millrace plan`, or "
        "use --slots F:B instead");
  }
  if (!profile && !args.source.plan.empty() && args.slots.empty()) {
    throw simulation_error(
        "a plan needs --profile FILE and --cluster FILE, or --slots F:B instead");
  }
  if (!profile && args.batch) {
    throw simulation_error(
        "--batch requires --profile; time slots do not depend on the batch size");
  }
  return !profile;
}

bool chooses_all_reduce(const SimulateArgs& args) {
  return !args.collective.empty() || args.codec != "none";
}

// With each of `num_ranks` ranks in a process of its own.
AllReduceSeconds chosen_all_reduce_s(const SimulateArgs& args, const Cluster& cluster,
                                     int num_ranks) {
  ParallelConfig config;
  config.codec = args.codec;
  const auto reductions = std::make_shared<const Reductions>(
      cluster, num_ranks, num_ranks,
      args.collective.empty() || args.collective == "fastest" ? config.collective : args.collective,
      args.codec == "none" ? nullptr : make_codec(config));
  return [reductions](const std::vector<int>& ranks, double bytes) {
    return reductions->seconds(ranks, bytes);
  };
}

void simulate_slots(const SimulateArgs& args, Answer& answer) {
  if (make_link_codec(args.boundary_codec) != nullptr) {
    throw simulation_error(
        "--boundary-codec needs the sizes of messages; add --profile and --cluster");
  }
  if (chooses_all_reduce(args)) {
    throw simulation_error(
        "--collective and --codec need the sizes of gradients; add --profile and --cluster");
  }
  answer.slots = parse_slots(args.slots.empty() ? "1:2" : args.slots);
  const LoweredSchedule& lowered = answer.chosen.lowered;
  const Cluster cluster = free_cluster(static_cast<int>(lowered.ranks.size()));
  const auto [f, b] = *answer.slots;
  answer.simulation = simulate({.lowered = lowered,
                                .costs = slot_costs(lowered.num_stages, f, b),
                                .cluster = cluster,
                                .num_steps = answer.chosen.num_steps});
  if (answer.chosen.shape) {
    answer.formula = answer.chosen.builtin->formula(*answer.chosen.shape, f, b);
  }
}

void simulate_profile(const SimulateArgs& args, Answer& answer) {
  const Profile profile = read_profile_argument(args.profile);
  Cluster cluster = cluster_from(read_document(args.cluster));
  if (args.memory.bytes > 0) {
    cluster.set_memory({args.memory.bytes});
  }
  const Plan& plan = *answer.chosen.plan;
  check_analysis(plan, PlanAnalysis::kSimulation, args.source.plan);
  check_plan(plan, layer_names(profile), profile.edges, args.source.plan);
  if (cluster.num_devices() < static_cast<int>(answer.chosen.lowered.ranks.size())) {
    throw simulation_error(fmt::format("{} for the plan's {}; use another cluster file or "
                                       "plan again",
                                       counted(cluster.num_devices(), "device"),
                                       counted(std::ssize(answer.chosen.lowered.ranks), "worker")))
        .in_file(args.cluster);
  }
  // Not all ranks of a stage need be replicas that take a share of their own: a microbatch of a
  // bidirectional schedule runs on one of a stage's two ranks.
  const int64_t replicas =
      std::max(answer.chosen.schedule.num_microbatches / std::max(plan.microbatches, 1), 1);
  answer.batch = args.batch.value_or(profile.samples_per_microbatch * plan.microbatches);
  if (args.batch) {
    check_batch(*args.batch, std::nullopt, plan.microbatches, replicas);
  }
  const double samples = samples_per_part(answer.chosen.schedule, *answer.batch);
  // Lowered again: the profile knows which stages hand tensors to which.
  const std::vector<StageLink> links = stage_links(plan, profile.edges);
  validate(answer.chosen.schedule, plan, links);
  if (plan.layer_splits.empty() &&
      std::ranges::none_of(profile.layers, [&plan](const LayerProfile& layer) {
        return layer.can_split(plan.split_parts) || !layer.block.degrees.empty();
      })) {
    throw simulation_error(
        fmt::format("the plan's tensor-parallel degree is {}, which exceeds most_parts of "
                    "every layer; profile the model again",
                    plan.split_parts))
        .in_file(args.profile);
  }
  const Plan part = plan_of_part(plan, 0);
  const Cluster shared = cluster_of_part(cluster, plan.split_parts);
  LoweredSchedule lowered = lower(answer.chosen.schedule, part, answer.chosen.num_steps, links);
  SimulationInput input{
      .lowered = lowered,
      .costs = stage_costs(part, profile_of_part(profile, plan, cluster), samples),
      .cluster = shared,
      .rule = plan.rule,
      .num_steps = answer.chosen.num_steps,
      .optimizer_buffers = args.memory.optimizer_buffers};
  input.rule_options = plan.rule_options;
  input.bucket_bytes = plan.bucket_bytes;
  input.num_steps = std::max(input.num_steps, representative_steps(lowered, plan.rule));
  input.link_bytes = link_bytes(plan, profile, lowered.links, samples);
  input.link_codecs = choose_link_codecs(args.boundary_codec, input);
  if (args.boundary_codec.compresses() && input.link_codecs.empty()) {
    answer.notes.emplace_back("--boundary-codec has no effect: no stage sends to another rank");
  }
  if (chooses_all_reduce(args)) {
    input.all_reduce_s = chosen_all_reduce_s(args, shared, static_cast<int>(lowered.ranks.size()));
    if (plan.max_replicas() == 1) {
      answer.notes.emplace_back("--collective and --codec have no effect: no stage has replicas");
    }
  }
  input.batch = static_cast<double>(*answer.batch);
  answer.simulation = simulate(input);
  spread_over_parts(answer.simulation, plan);
  answer.chosen.lowered = split_lists(std::move(lowered), plan);
  if (const auto shortage = memory_shortage(memory_by_rank(answer.simulation), cluster)) {
    answer.notes.push_back("the plan does not fit in memory: " + *shortage);
  }
}

std::string percent(double fraction) { return fmt::format("{:.1f}%", 100 * fraction); }

void add_notes(Answer& answer) {
  const ChosenSchedule& chosen = answer.chosen;
  const int stages = chosen.schedule.num_stages;
  if (chosen.num_parts() < stages) {
    answer.notes.push_back(fmt::format(
        "{} {} for {} stages never fill the pipeline: {} of the ranks' time is idle; use at least "
        "{}",
        chosen.num_parts(), chosen.schedule.flush ? "microbatches" : "minibatches", stages,
        percent(answer.simulation.bubble_fraction), stages));
  }
  const auto idle =
      std::count_if(chosen.lowered.rank_stages.begin(), chosen.lowered.rank_stages.end(),
                    [](const std::vector<int>& held) { return held.empty(); });
  if (idle > 0) {
    answer.notes.push_back(
        fmt::format("the plan leaves {} of {} workers idle", idle, chosen.lowered.ranks.size()));
  }
}

Value to_value(const MemoryUse& memory) {
  Value value = Value::map();
  value.set("weight_bytes", Value::of(memory.weight_bytes));
  value.set("gradient_bytes", Value::of(memory.gradient_bytes));
  value.set("optimizer_bytes", Value::of(memory.optimizer_bytes));
  value.set("stash_bytes", Value::of(memory.stash_bytes));
  value.set("border_bytes", Value::of(memory.border_bytes));
  value.set("workspace_bytes", Value::of(memory.workspace_bytes));
  value.set("total_bytes", Value::of(memory.total()));
  return value;
}

Value to_value(const Answer& answer) {
  const Simulation& simulation = answer.simulation;
  const Schedule& schedule = answer.chosen.schedule;
  Value root = Value::map();
  root.set("step_s", Value::of(simulation.step_s));
  root.set("bubble_fraction", Value::of(simulation.bubble_fraction));
  root.set("idle_slots", Value::of(simulation.idle_slots));
  root.set("total_slots", Value::of(simulation.total_slots));
  root.set("window_s", Value::of(simulation.window_s));
  Value ranks = Value::list();
  for (std::size_t rank = 0; rank < simulation.ranks.size(); ++rank) {
    const RankSimulation& part = simulation.ranks[rank];
    Value item = Value::map();
    item.set("rank", Value::of(static_cast<int64_t>(rank)));
    item.set("stages", value_list(answer.chosen.lowered.rank_stages[rank]));
    item.set("busy_s", Value::of(part.busy_s));
    item.set("bubble_fraction", Value::of(part.bubble_fraction));
    item.set("peak_stash_bytes", Value::of(part.peak_stash_bytes));
    item.set("peak_in_flight", Value::of(part.peak_in_flight));
    item.set("peak_weight_versions", Value::of(part.peak_weight_versions));
    item.set("memory", to_value(part.memory));
    ranks.push(std::move(item));
  }
  root.set("ranks", std::move(ranks));
  root.set("schedule", Value::of(schedule.name));
  root.set("policy", Value::of(schedule.policy));
  root.set("flush", Value::of(schedule.flush));
  root.set("num_stages", Value::of(schedule.num_stages));
  root.set("num_microbatches", Value::of(schedule.num_microbatches));
  root.set("num_steps", Value::of(simulation.trace.num_steps));
  set_if_given(root, "batch", answer.batch);
  if (answer.formula) {
    Value formula = Value::map();
    formula.set("window_slots", Value::of(answer.formula->window_slots));
    formula.set("idle_slots", Value::of(answer.formula->idle_slots));
    formula.set("exact", Value::of(answer.formula->exact));  // false: upper bounds
    formula.set("text", Value::of(answer.chosen.builtin->formula_text));
    root.set("formula", std::move(formula));
  }
  root.set("notes", value_list(answer.notes));
  return root;
}

// Seconds with their unit; slots as they are, rounded to what floating point holds of them.
std::string duration(const Answer& answer, double value) {
  return answer.slots ? fmt::format("{:.6g}", value) : format_seconds(value);
}

// The label of each row of the table, and the rank that it shows. With many ranks, neighbours that
// hold the same stages share a row, which shows the one with the most memory.
std::vector<std::pair<std::string, std::size_t>> rank_rows(const Answer& answer) {
  constexpr std::size_t kMaxRows = 32;
  const std::vector<RankSimulation>& ranks = answer.simulation.ranks;
  const std::vector<std::vector<int>>& stages = answer.chosen.lowered.rank_stages;
  std::vector<std::pair<std::string, std::size_t>> rows;
  for (std::size_t first = 0, end = 1; first < ranks.size(); first = end++) {
    std::size_t shown = first;
    for (; ranks.size() > kMaxRows && end < ranks.size() && stages[end] == stages[first]; ++end) {
      shown = ranks[end].memory.total() > ranks[shown].memory.total() ? end : shown;
    }
    rows.emplace_back(
        end == first + 1 ? fmt::format("{}", first) : fmt::format("{}..{}", first, end - 1), shown);
  }
  return rows;
}

std::string describe(const Answer& answer) {
  const Simulation& simulation = answer.simulation;
  const bool flush = answer.chosen.schedule.flush;
  const int64_t num_steps = simulation.trace.num_steps;
  const bool unlike = flush && num_steps > 1;  // no step stands for the others
  const char* unit = answer.slots ? " slots" : "";
  std::string text = describe(answer.chosen) + "\n";
  if (answer.slots) {
    text += fmt::format("times in slots: F takes {}, B {}, communication 0\n",
                        answer.slots->forward, answer.slots->backward);
  } else {
    text += fmt::format("batch {}; plan {}\n", counted(*answer.batch, "sample"),
                        describe(*answer.chosen.plan));
  }
  const auto formula = [&](double value) {
    return answer.formula
               ? fmt::format(" (formula: {}{:.6g})", answer.formula->exact ? "" : "at most ", value)
               : std::string();
  };
  const SlotFormula closed = answer.formula.value_or(SlotFormula{});
  text += fmt::format(
      "\nstep    {}{}{}{}\n", duration(answer, simulation.step_s), unit,
      unlike  ? fmt::format(", the mean over the last two thirds of {}", counted(num_steps, "step"))
      : flush ? ""
              : ", in the steady state",
      formula(closed.window_slots));
  if (answer.batch && simulation.step_s > 0) {
    text += fmt::format("        {} samples/s\n",
                        format_rate(static_cast<double>(*answer.batch) / simulation.step_s));
  }
  text += fmt::format(
      "bubble  {}: {} of {}{} of the ranks' time idle{}{}\n\n", percent(simulation.bubble_fraction),
      duration(answer, simulation.idle_slots), duration(answer, simulation.total_slots), unit,
      unlike  ? fmt::format(", over all {}", counted(num_steps, "step"))
      : flush ? ""
              : fmt::format(", filling and draining {} minibatches included", num_steps),
      flush ? formula(closed.idle_slots) : "");
  std::vector<std::string> header = {"rank",   "stage",     "busy",
                                     "bubble", "in flight", "weight versions"};
  if (!answer.slots) {
    header.insert(header.end(), {"stash", "memory"});
  }
  TextTable table(header);
  for (const auto& [label, rank] : rank_rows(answer)) {
    const RankSimulation& part = simulation.ranks[rank];
    const std::vector<int>& stages = answer.chosen.lowered.rank_stages[rank];
    std::vector<std::string> cells = {
        label,
        stages.empty() ? "idle" : fmt::format("{}", fmt::join(stages, ", ")),
        duration(answer, part.busy_s),
        percent(part.bubble_fraction),
        fmt::format("{}", part.peak_in_flight),
        fmt::format("{}", part.peak_weight_versions)};
    if (!answer.slots) {
      cells.push_back(format_bytes(static_cast<double>(part.peak_stash_bytes)));
      cells.push_back(format_bytes(static_cast<double>(part.memory.total())));
    }
    table.row(std::move(cells));
  }
  text += table.str();
  for (const std::string& note : answer.notes) {
    text += "\nnote: " + note + "\n";
  }
  return text;
}

}  // namespace

int run_simulate(const SimulateArgs& args, Output& output) {
  const bool slots = in_slots(args);
  if (args.draw.empty() != args.output.empty()) {
    throw simulation_error(
        "--draw and -o must be used together: --draw sets the format and -o the file; give both");
  }
  if (!args.draw.empty()) {
    check_form(args.draw, {"svg", "html"});
  }
  Answer answer;
  answer.chosen = choose_schedule(args.source, Purpose::kSimulate);
  if (slots) {
    simulate_slots(args, answer);
  } else {
    simulate_profile(args, answer);
  }
  add_notes(answer);
  if (!args.trace.empty()) {
    write_file_atomically(args.trace, to_json(to_value(answer.simulation.trace)) + "\n");
  }
  if (!args.draw.empty()) {
    write_file_atomically(args.output,
                          picture(args.draw, answer.simulation.trace, describe(answer.chosen),
                                  slots ? TraceClock::kSlots : TraceClock::kSeconds));
  }
  output.document(to_value(answer));
  output.text(describe(answer));
  if (!args.trace.empty()) {
    output.text(fmt::format("\ntrace written to {}\n", args.trace));
  }
  if (!args.draw.empty()) {
    output.text(fmt::format("\npicture written to {}\n", args.output));
  }
  return 0;
}

}  // namespace millrace::cli
