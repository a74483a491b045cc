// millrace plan: stages and replicas from a profile and a cluster, beside what the simpler ways to
// use the same workers would take.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <optional>

#include "millrace/base/counted.h"
#include "millrace/base/file.h"
#include "millrace/base/rate.h"
#include "millrace/base/shell.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/cli/commands.h"
#include "millrace/cli/profile_source.h"
#include "millrace/core/run_config.h"
#include "millrace/planning/config/command_hooks.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/planner/planner.h"
#include "millrace/planning/rule/rule.h"
#include "millrace/planning/schedule/branch_schedule.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/sim/simulate.h"

namespace millrace::cli {
namespace {

// A schedule that takes replicas, for plans that the chosen one cannot run.
constexpr const char* kFlushSchedule = "1f1b";
// What runs a plan where neither the user nor the planner says.
constexpr const char* kSchedule = "pipedream";
constexpr const char* kRule = "bsp";

constexpr double kSlowestLink = 500;    // bytes a second
constexpr std::size_t kMostWidths = 8;  // stages written out one by one
// Of one simulation, a few seconds: the answer is to come while one waits.
constexpr double kMostPlannedActions = 3e6;

struct Candidate {
  const char* title;
  Plan plan;
  std::optional<Simulation> simulation;
  std::string refusal;  // why there is no simulation
};

// What this run of the command is about.
struct Question {
  Profile profile;  // of a microbatch
  Profile minibatch;
  Cluster cluster;
  int workers = 1;
  int64_t batch = 1;
  PlanSimulation run;
};

Question read_question(const PlanArgs& args) {
  Question question;
  question.profile = read_profile_argument(args.profile);
  question.cluster = cluster_from(read_document(args.cluster));
  if (args.memory.bytes > 0) {
    question.cluster.set_memory({args.memory.bytes});
  }
  question.run.optimizer_buffers = args.memory.optimizer_buffers;
  make_link_codec(args.boundary_codec);  // checks the flags
  question.run.boundary_codec = args.boundary_codec;
  question.workers = args.workers > 0 ? args.workers : question.cluster.num_devices();
  // Planners weigh whole minibatches; a profile is of one microbatch. Of several each takes its own
  // fixed share again, so that all of them take as many times one's.
  question.minibatch = question.profile;
  if (args.batch) {
    check_batch(*args.batch, std::nullopt, args.microbatches.value_or(1), 1);
    question.minibatch = with_samples(question.profile, *args.batch);
  } else if (const int microbatches = args.microbatches.value_or(1); microbatches > 1) {
    for (LayerProfile& layer : question.minibatch.layers) {
      layer.fixed_share = 0;
    }
    question.minibatch = with_samples(std::move(question.minibatch),
                                      question.profile.samples_per_microbatch * microbatches);
  }
  question.batch = question.minibatch.samples_per_microbatch;
  return question;
}

void simulate_candidate(Candidate& candidate, const Question& question) {
  try {
    if (const double actions = simulated_actions(candidate.plan); actions > kMostPlannedActions) {
      candidate.refusal = fmt::format(
          "this plan is not simulated because that would take {:.0f} million actions; its time "
          "comes from the planner's formula",
          actions / 1e6);
      return;
    }
    candidate.simulation = simulate_plan(candidate.plan, question.profile, question.cluster,
                                         question.batch, question.run);
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kUnsupported) {
      throw;
    }
    candidate.refusal = "this plan cannot run as it is: " + error.message();
  }
}

// What the user fixed; of what is left free, planners that choose nothing are told the defaults.
PlanRequest with_run(PlanRequest request, const PlanArgs& args, const std::string& planner) {
  const bool chooses = find_planner(planner).traits.chooses_run;
  if (!args.schedule.empty() || !chooses) {
    const char* usual = planner_traits(planner).places_branches ? kBranchSchedule : kSchedule;
    request.schedule = args.schedule.empty() ? usual : args.schedule;
    const Recompute recompute = find_schedule(*request.schedule).builtin->recompute;
    if (!chooses || recompute != Recompute::kNothing) {
      request.recompute = recompute;
    }
  }
  if (!args.recompute.empty()) {
    request.recompute = parse_recompute(args.recompute);
  }
  if (!args.shard.empty()) {
    request.shard = parse_shard(args.shard);
  }
  if (!args.rule.empty() || !chooses) {
    request.rule = args.rule.empty() ? kRule : args.rule;
  }
  if (args.microbatches || !chooses) {
    request.microbatches = args.microbatches.value_or(1);
  }
  return request;
}

Candidate plan_by(const std::string& planner, const char* title, const PlanArgs& args,
                  const PlanRequest& request) {
  return {title, make_plan(planner, with_run(request, args, planner)), {}, ""};
}

// Of the simpler ways. Data parallelism splits each minibatch over its replicas, whatever the
// plan's own schedule does with minibatches, so that both take the same steps.
Candidate alternative(const std::string& planner, const char* title, const PlanArgs& args,
                      const Question& question) {
  const PlanRequest free{question.minibatch, question.cluster, question.workers, {}, {}, false};
  Candidate candidate = plan_by(planner, title, args, free);
  if (candidate.plan.num_used_ranks() > 1) {
    candidate.plan.schedule = kFlushSchedule;
  }
  simulate_candidate(candidate, question);
  return candidate;
}

bool fits(const Candidate& candidate, const Cluster& cluster) {
  return !candidate.simulation || !memory_shortage(memory_by_rank(*candidate.simulation), cluster);
}

// Which simpler way beats the plan, if any: both as simulated, or by the formula where the plan
// cannot be simulated.
void note_what_wins(const std::vector<Candidate>& candidates, const Cluster& cluster,
                    std::vector<std::string>& notes) {
  const Candidate& chosen = candidates[0];
  const auto seconds = [&](const Candidate& candidate) {
    if (&candidate != &chosen && !fits(candidate, cluster) && fits(chosen, cluster)) {
      return std::numeric_limits<double>::infinity();
    }
    return chosen.simulation && candidate.simulation ? candidate.simulation->step_s
                                                     : candidate.plan.minibatch_s;
  };
  const Candidate& parallel = candidates[1];
  const Candidate& one = candidates[2];
  const auto is = [&chosen](const Candidate& other) {
    return chosen.plan.stages == other.plan.stages && chosen.plan.split_parts == 1;
  };
  if (is(parallel) && chosen.plan.num_used_ranks() > 1) {
    notes.emplace_back("this is plain data parallel: one stage on all workers");
    return;
  }
  const bool one_is_faster = seconds(one) < seconds(parallel);
  const Candidate& best = one_is_faster ? one : parallel;
  if (!is(best) && seconds(best) < seconds(chosen)) {
    notes.push_back(
        fmt::format("{} is faster: {} per minibatch against {}; use --planner {} --schedule {}",
                    best.title, format_seconds(seconds(best)), format_seconds(seconds(chosen)),
                    one_is_faster ? "one" : "data-parallel", shell_quoted(best.plan.schedule)));
  }
}

// Bandwidths that no link has are a slip of the unit.
void note_units(const Cluster& cluster, std::vector<std::string>& notes) {
  for (std::size_t k = 0; k < cluster.levels.size(); ++k) {
    const double bandwidth = cluster.levels[k].bandwidth_bytes_per_s;
    if (bandwidth < kSlowestLink) {
      notes.push_back(
          fmt::format("level[{}].bandwidth_bytes_per_s is {} bytes per second; is it in another "
                      "unit? 1 GB/s is 1e9, 10 Gbit/s is 1.25e9",
                      k, bandwidth));
    }
  }
}

// Whether so many workers are whole components of every network level that they reach.
bool fills_components(const Cluster& cluster, int workers) {
  int devices = 1;
  for (const NetworkLevel& level : cluster.levels) {
    if (devices >= workers) {
      break;
    }
    if (workers % devices != 0) {
      return false;
    }
    devices *= level.size;
  }
  return true;
}

std::vector<std::string> advice(const std::vector<Candidate>& candidates, const PlanArgs& args,
                                const Question& question) {
  std::vector<std::string> notes;
  const Candidate& chosen = candidates[0];
  if (!chosen.simulation) {
    notes.push_back(chosen.refusal);
  }
  if (chosen.plan.split_parts > 1) {
    notes.push_back(
        fmt::format("the tensor-parallel degree is {0}, so each replica has {0} ranks; to train "
                    "with this plan file, set split = \"tensor\"",
                    chosen.plan.split_parts));
  }
  if (!chosen.plan.layer_splits.empty()) {
    notes.push_back("layers are split as follows: " + describe_splits(chosen.plan.layer_splits));
  }
  if (const auto warning = profile_warning(question.profile)) {
    notes.push_back(*warning);
  }
  note_what_wins(candidates, question.cluster, notes);
  note_units(question.cluster, notes);
  if (const int idle = question.workers - chosen.plan.num_used_ranks(); idle > 0) {
    const bool free = args.planner == "pipedream" && !args.stages && args.replicas.empty();
    const char* why = "";
    if (free) {
      why = fills_components(question.cluster, question.workers)
                ? ": the planner found no faster plan that uses them by its formula; a run uses "
                  "--planner pipedream-simulated"
                : "; the planner uses only whole components of a network level, and these workers "
                  "do not fill one: use a multiple of the component size";
    }
    notes.push_back(fmt::format("{} of {} workers stay idle{}", idle, question.workers, why));
  }
  notes.insert(notes.end(), chosen.plan.notes.begin(), chosen.plan.notes.end());
  if (const auto shortage = memory_shortage(chosen.plan.memory, question.cluster)) {
    notes.push_back(
        fmt::format("the plan does not fit in memory: {}; use --planner auto", *shortage));
  }
  return notes;
}

// "0 1 2", or "0..63" for many consecutive ranks.
std::string rank_list(const std::vector<int>& ranks) {
  constexpr int kMaxListed = 16;
  const auto [first, last] = std::ranges::minmax(ranks);
  return std::ssize(ranks) > kMaxListed && last - first + 1 == std::ssize(ranks)
             ? fmt::format("{}..{}", first, last)
             : fmt::format("{}", fmt::join(ranks, " "));
}

std::string stage_lines(const Plan& plan, const Profile& minibatch) {
  TextTable table({"stage", "layers", "ranks", "compute", "parameters", "output", "memory"});
  const std::vector<StageLink> links = stage_links(plan, minibatch.edges);
  const std::vector<int64_t> bytes =
      link_bytes(plan, minibatch, links, static_cast<double>(minibatch.samples_per_microbatch));
  for (int s = 0; s < plan.num_stages(); ++s) {
    const PlanStage& stage = plan.stages[static_cast<std::size_t>(s)];
    double compute_s = 0;
    double parameter_bytes = 0;
    for (const LayerProfile& layer : minibatch.layers) {
      if (std::find(stage.layers.begin(), stage.layers.end(), layer.name) != stage.layers.end()) {
        compute_s += layer.compute_s();
        parameter_bytes += static_cast<double>(layer.parameter_bytes);
      }
    }
    double output_bytes = 0;  // to all stages that use what this one makes
    for (std::size_t l = 0; l < links.size(); ++l) {
      output_bytes += links[l].from == s ? static_cast<double>(bytes[l]) : 0.0;
    }
    int64_t peak_bytes = 0;
    for (const int rank : plan.memory.empty() ? std::vector<int>() : stage.ranks) {
      peak_bytes = std::max(peak_bytes, plan.memory[static_cast<std::size_t>(rank)].total());
    }
    const std::string layers = stage.layers.size() == 1
                                   ? stage.layers.front()
                                   : stage.layers.front() + ".." + stage.layers.back();
    table.row({fmt::format("{}", s), layers, rank_list(stage.ranks), format_seconds(compute_s),
               format_bytes(parameter_bytes),
               s + 1 == plan.num_stages() ? "-" : format_bytes(output_bytes),
               plan.memory.empty() ? "-" : format_bytes(static_cast<double>(peak_bytes))});
  }
  return table.str();
}

std::string ranking_lines(const std::vector<RankedPlan>& ranking, const Question& question) {
  TextTable table({"", "step", "samples/s", "schedule", "microbatches", "rule", "recompute",
                   "shard", "planner", "stages x ranks", "why"});
  for (std::size_t i = 0; i < ranking.size(); ++i) {
    const Plan& plan = ranking[i].plan;
    std::vector<std::string> widths;
    for (const PlanStage& stage : plan.stages) {
      widths.push_back(fmt::format("{}", stage.ranks.size()));
    }
    const std::string shape =
        widths.size() <= kMostWidths ? join(widths, "-") : counted(std::ssize(widths), "stage");
    table.row({fmt::format("{}", i + 1), format_seconds(ranking[i].step_s),
               format_rate(static_cast<double>(question.batch) / ranking[i].step_s), plan.schedule,
               fmt::format("{}", plan.microbatches), plan.rule, to_string(plan.recompute),
               to_string(plan.shard), plan.planner, shape, ranking[i].reason});
  }
  return table.str();
}

std::string describe(const std::vector<Candidate>& candidates, const Question& question,
                     const std::vector<RankedPlan>& ranking,
                     const std::vector<std::string>& notes) {
  const Plan& plan = candidates[0].plan;
  std::string text = fmt::format(
      "{}: {}, minibatch of {} in {} microbatch{}; planner {}, {}\n\n", question.profile.model,
      counted(std::ssize(question.profile.layers), "layer"), counted(question.batch, "sample"),
      plan.microbatches, plan.microbatches == 1 ? "" : "es", plan.planner,
      counted(plan.workers, "worker"));
  text += stage_lines(plan, question.minibatch) + "\n";
  if (!ranking.empty()) {
    text += ranking_lines(ranking, question) + "\n";
  }
  TextTable table(
      {"time per minibatch", "formula", "simulated", "samples/s", "bubble", "schedule"});
  for (const Candidate& candidate : candidates) {
    const auto& simulation = candidate.simulation;
    table.row({candidate.title, format_seconds(candidate.plan.minibatch_s),
               simulation ? format_seconds(simulation->step_s) : "-",
               simulation && simulation->step_s > 0
                   ? format_rate(static_cast<double>(question.batch) / simulation->step_s)
                   : "-",
               simulation ? fmt::format("{:.1f}%", 100 * simulation->bubble_fraction) : "-",
               candidate.plan.schedule +
                   (fits(candidate, question.cluster) ? "" : ", does not fit in memory")});
  }
  text += table.str();
  if (plan.objective_s != plan.minibatch_s) {
    text += fmt::format("\n{} by planner {}'s own formula\n", format_seconds(plan.objective_s),
                        plan.planner);
  }
  for (const std::string& note : notes) {
    text += "\nnote: " + note + "\n";
  }
  return text;
}

// The plan, and beside it what it was simulated to take; plan_from() passes over the latter.
Value to_value(const std::vector<Candidate>& candidates, const std::vector<RankedPlan>& ranking,
               const std::vector<std::string>& notes) {
  const auto seconds = [](const Candidate& candidate) {
    return candidate.simulation ? Value::of(candidate.simulation->step_s) : Value();
  };
  Value root = millrace::to_value(candidates[0].plan);
  root.set("simulated_step_s", seconds(candidates[0]));
  Value& simulation = root.set("simulation", Value::map());
  simulation.set("data_parallel_step_s", seconds(candidates[1]));
  simulation.set("one_worker_step_s", seconds(candidates[2]));
  simulation.set("bubble_fraction", candidates[0].simulation
                                        ? Value::of(candidates[0].simulation->bubble_fraction)
                                        : Value());
  if (!ranking.empty()) {
    Value& ranked = simulation.set("ranking", Value::list());
    for (const RankedPlan& candidate : ranking) {
      Value item = Value::map();
      item.set("simulated_step_s", Value::of(candidate.step_s));
      item.set("reason", Value::of(candidate.reason));
      item.set("plan", millrace::to_value(candidate.plan));
      ranked.push(std::move(item));
    }
  }
  simulation.set("notes", value_list(notes));
  return root;
}

// The `millrace simulate` that asks the same question of the written plan.
std::string simulate_command(const PlanArgs& args, const Question& question) {
  std::vector<std::string> words = {"millrace", "simulate", path_argument(args.output)};
  const auto add = [&words](const char* flag, const auto& value) {
    words.emplace_back(flag);
    words.push_back(fmt::format("{}", value));
  };
  add("--profile", path_argument(args.profile));
  add("--cluster", path_argument(args.cluster));
  if (args.batch) {
    add("--batch", question.batch);
  }
  if (args.memory.optimizer_buffers != MemoryArgs().optimizer_buffers) {
    add("--optimizer-buffers", args.memory.optimizer_buffers);
  }
  if (args.boundary_codec.compresses()) {
    add("--boundary-codec", args.boundary_codec.name);
  }
  if (args.boundary_codec.ratio) {
    add("--boundary-ratio", *args.boundary_codec.ratio);
  }
  return shell_command(words);
}

}  // namespace

int run_plan(const PlanArgs& args, Output& output) {
  const PlannerEntry& planner = find_planner(args.planner);
  if (!args.schedule.empty()) {
    find_schedule(args.schedule);
  }
  const RuleEntry& rule = find_rule(args.rule.empty() ? kRule : args.rule);
  const Question question = read_question(args);
  PlanRequest request{question.minibatch, question.cluster, question.workers,
                      args.stages,        args.replicas,    args.straight};
  request.splits =
      (args.shard.empty() || parse_shard(args.shard) == Shard::kNothing) && rule.name == "bsp";
  request.run = question.run;
  std::vector<RankedPlan> ranking;
  request.ranked = [&ranking](const RankedPlan& ranked) { ranking.push_back(ranked); };
  std::vector<Candidate> candidates;
  if (output.terminal()) {
    output.progress(fmt::format("planning {} on {}",
                                counted(std::ssize(question.profile.layers), "layer"),
                                counted(question.workers, "worker")));
  }
  candidates.push_back(plan_by(args.planner, "this plan", args, request));
  Candidate& chosen = candidates.front();
  if (!planner.traits.chooses_run) {
    // What no plan of this size could be run by is a wrong request; replicas alone are not.
    make_schedule(chosen.plan.schedule, {chosen.plan.num_stages(), chosen.plan.microbatches});
  }
  simulate_candidate(chosen, question);
  if (chosen.simulation) {
    chosen.plan.memory = memory_by_rank(*chosen.simulation);
  }
  candidates.push_back(alternative("data-parallel", "plain data parallel", args, question));
  candidates.push_back(alternative("one", "one worker", args, question));

  const std::vector<std::string> notes = advice(candidates, args, question);
  if (!args.output.empty()) {
    write_file_atomically(args.output, to_json(millrace::to_value(candidates[0].plan)) + "\n");
  }
  output.document(to_value(candidates, ranking, notes));
  output.text(describe(candidates, question, ranking, notes));
  if (!args.output.empty()) {
    const std::string next =
        candidates[0].simulation ? "; next: " + simulate_command(args, question) : "";
    output.text(fmt::format("\nwritten to {}{}\n", args.output, next));
  }
  return 0;
}

}  // namespace millrace::cli
