// millrace replay: the data-flow graph of a run from its trace: clocks, the step replayed beside
// the measured one, the critical path, what-if questions, proposals.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <map>
#include <optional>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/shell.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/core/run_config.h"
#include "millrace/methods/replay/align.h"
#include "millrace/methods/replay/averaged.h"
#include "millrace/methods/replay/graph.h"
#include "millrace/methods/replay/propose.h"
#include "millrace/methods/replay/replay_args.h"
#include "millrace/methods/replay/undisturbed.h"
#include "millrace/methods/replay/what_if.h"
#include "millrace/planning/config/command_hooks.h"
#include "millrace/planning/config/parse.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/sim/simulate.h"
#include "millrace/planning/sim/split.h"

namespace millrace::cli {
namespace {

namespace fs = std::filesystem;

struct PathShare {
  std::string where;
  std::string kind;
  double seconds = 0;  // per step
};

struct Question {
  std::string text;
  double step_s = 0;
};

struct Answer {
  Alignment alignment;
  int num_ranks = 0;
  int64_t num_updates = 0;
  double measured_s = 0;
  double replayed_s = 0;
  double typical_s = 0;      // with medians in place of every duration
  double averaged_s = 0;     // with means
  double undisturbed_s = 0;  // with the quickest tenth
  std::vector<PathShare> path;
  std::vector<std::string> actions;  // on the path, of one step from the middle
  std::vector<Question> questions;
  std::vector<Proposal> proposals;
  std::vector<std::string> notes;
};

// What a run left behind.
struct Run {
  Plan plan;
  Trace trace;  // from its gap on, if it has one
  std::optional<Cluster> cluster;
  std::string dir;
};

// The number of whole steps after the trace's gap; none if it has no gap.
std::optional<int64_t> steps_after_gap(const Trace& trace) {
  for (const RankTrace& rank : trace.ranks) {
    if (rank.gap && !rank.stages.empty() && rank.stages.front() == 0) {
      return trace.num_steps - rank.gap->steps;
    }
  }
  return std::nullopt;
}

Run read(const std::string& dir) {
  RunReport report = read_run_without_metrics(dir);
  if (!report.measured) {
    throw Error(
        ErrorCode::kInvalidArgument,
        "the run has no trace.json; the file is written when the run ends or is interrupted")
        .in_file(dir);
  }
  Run run{.plan = report.plan,
          .trace = after_gap(std::move(*report.measured)),
          .cluster = {},
          .dir = dir};
  const std::string cluster = (fs::path(dir) / kClusterFile).string();
  if (fs::exists(cluster)) {
    run.cluster = cluster_from(read_document(cluster));
  }
  if (steps_after_gap(run.trace).value_or(1) < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("one step of this run does not fit into the {} events of a trace; "
                            "record a run with fewer microbatches or workers",
                            format_count(static_cast<int64_t>(kMaxTraceEvents))))
        .in_file((fs::path(dir) / kTraceFile).string());
  }
  const auto updates = [](const RankTrace& rank) {
    return std::any_of(rank.events.begin(), rank.events.end(), [](const TraceEvent& event) {
      return event.action.kind == ActionKind::kStep;
    });
  };
  if (!std::any_of(run.trace.ranks.begin(), run.trace.ranks.end(), updates)) {
    throw Error(ErrorCode::kInvalidArgument, "the trace holds no finished step; train longer")
        .in_file((fs::path(dir) / kTraceFile).string());
  }
  return run;
}

std::vector<PathShare> shares_of(const Replay& replay) {
  std::map<std::pair<std::string, std::string>, double> seconds;
  for (const PathPart& part : replay.path) {
    seconds[{part.where, to_string(part.kind)}] += part.end_s - part.start_s;
  }
  const auto steps = static_cast<double>(std::max<int64_t>(replay.trace.num_steps, 1));
  std::vector<PathShare> shares;
  for (const auto& [key, sum] : seconds) {
    if (sum > 0) {
      shares.push_back({key.first, key.second, sum / steps});
    }
  }
  std::stable_sort(shares.begin(), shares.end(),
                   [](const PathShare& a, const PathShare& b) { return a.seconds > b.seconds; });
  return shares;
}

// What stands on the path in a step's time from its middle.
std::vector<std::string> actions_of(const Replay& replay) {
  constexpr std::size_t kMost = 60;
  const double from_s = replay.window_s / 2;
  std::vector<std::string> actions;
  for (const PathPart& part : replay.path) {
    const bool inside = part.start_s >= from_s && part.start_s < from_s + replay.step_s;
    if (inside && part.what != "gap" && part.end_s > part.start_s && actions.size() < kMost) {
      actions.push_back(part.what);
    }
  }
  return actions;
}

// A norm, a skipped step and a sum over tied stages need the whole gradient first.
bool can_fuse_updates(const RunConfig& config, const Plan& plan, const Profile& profile) {
  const TrainConfig& train = config.train;
  const auto is_tied = [](const LayerProfile& layer) { return layer.tiles.is_tied; };
  return train.device.starts_with("cpu") && !config.emulate && !updates_whole_matrices(train) &&
         !train.clip_norm && train.on_nonfinite != "skip" && !train.scales_loss() &&
         (plan.num_stages() == 1 || std::ranges::none_of(profile.layers, is_tied));
}

std::vector<Proposal> proposals_of(const Run& run, const Recording& recording, int64_t steps_each) {
  const auto path = [&](const char* file) { return (fs::path(run.dir) / file).string(); };
  Profile profile = profile_from(read_document(path(kProfileFile)));
  if (run.plan.split_parts > 1) {  // a rank holds a part
    profile = profile_of_part(profile, run.plan, cluster_from(read_document(path(kClusterFile))));
  }
  const RunConfig config =
      run_config_from(read_document(path(kConfigFile)), WorkloadSource::kCaller);
  const Schedule schedule = make_schedule(run.plan.schedule, schedule_config(run.plan));
  return propose({.recording = recording,
                  .steps_each = steps_each,
                  .plan = run.plan,
                  .profile = profile,
                  .samples_per_part = samples_per_part(schedule, config.train.batch),
                  .cluster = run.cluster ? &*run.cluster : nullptr,
                  .fuses_updates = can_fuse_updates(config, run.plan, profile)});
}

Answer make_answer(const Run& run, const ReplayArgs& args) {
  check_analysis(run.plan, PlanAnalysis::kReplay, run.dir);
  for (const RankTrace& rank : run.trace.ranks) {
    if (std::ranges::any_of(rank.events, [](const TraceEvent& event) {
          return is_halo_receive(event.action.kind);
        })) {
      throw Error(ErrorCode::kUnsupported, "a trace with halo exchanges cannot be replayed")
          .in_file(run.dir);
    }
  }
  Answer answer;
  // Before the work, so that a wrong key is told at once.
  std::vector<WhatIf> what_ifs;
  for (const std::string& text : args.set) {
    what_ifs.push_back(parse_what_if(text));
  }
  const bool sums = reduces(run.plan.rule);
  const Matches matches = match_events(run.trace, sums);
  answer.alignment = align_clocks(run.trace, matches);
  const Recording whole = take_apart(aligned(run.trace, answer.alignment), matches,
                                     run.cluster ? &*run.cluster : nullptr);
  const Updates updates = updates_of(whole, run.trace);
  const Recording recording = last_updates(whole, kEnoughUpdates);
  const Replay base = replay(recording, updates.steps_each);
  answer.num_ranks = static_cast<int>(whole.ranks.size());
  answer.num_updates = updates.count;
  answer.measured_s = run.trace.step_s;
  answer.replayed_s = base.step_s;
  answer.typical_s =
      replay(last_updates(typical(whole), kEnoughUpdates), updates.steps_each).step_s;
  answer.averaged_s =
      replay(last_updates(averaged(whole), kEnoughUpdates), updates.steps_each).step_s;
  answer.undisturbed_s = undisturbed_step_s(whole, updates.steps_each);
  answer.path = shares_of(base);
  answer.actions = actions_of(base);
  Recording all = recording;
  for (const WhatIf& what_if : what_ifs) {
    all = changed(std::move(all), what_if);
    if (what_ifs.size() > 1) {
      answer.questions.push_back(
          {what_if.text, replay(changed(recording, what_if), updates.steps_each).step_s});
    }
  }
  if (!what_ifs.empty() || !args.trace.empty()) {
    const Replay changed_run = replay(all, updates.steps_each);
    if (!what_ifs.empty()) {
      answer.questions.push_back(
          {what_ifs.size() > 1 ? "all of these" : what_ifs.front().text, changed_run.step_s});
    }
    if (!args.trace.empty()) {
      write_file_atomically(args.trace, to_json(to_value(changed_run.trace)) + "\n");
    }
  }
  if (args.optimize) {
    answer.proposals = proposals_of(run, recording, updates.steps_each);
  }
  if (!sums && run.plan.max_replicas() > 1) {
    answer.notes.push_back(
        fmt::format("the trace does not record the messages of rule {}; its REDUCE and STEP are "
                    "replayed with their measured durations, including waits",
                    run.plan.rule));
  }
  if (!answer.alignment.consistent) {
    answer.notes.emplace_back(
        "the bounds on the clock offsets contradict each other because a clock drifted during the "
        "run; a shorter run aligns better");
  }
  const std::optional<int64_t> last_steps = steps_after_gap(run.trace);
  if (whole.num_alone > 0 && !last_steps) {  // messages in flight at a gap are expected
    answer.notes.push_back(
        fmt::format("{} messages have only one end in the trace", whole.num_alone));
  }
  if (last_steps) {
    answer.notes.push_back(fmt::format(
        "the trace leaves out the middle of the run; the replay is based on the last {} of {} "
        "steps, and the measured step time on the whole run",
        format_count(*last_steps), format_count(run.trace.num_steps)));
  } else if (!run.trace.complete) {
    answer.notes.emplace_back("the trace does not hold the whole run, only its beginning");
  }
  return answer;
}

Value to_value(const Answer& answer) {
  Value root = Value::map();
  root.set("measured_step_s", Value::of(answer.measured_s));
  root.set("replayed_step_s", Value::of(answer.replayed_s));
  root.set("typical_step_s", Value::of(answer.typical_s));
  root.set("averaged_step_s", Value::of(answer.averaged_s));
  root.set("undisturbed_step_s", Value::of(answer.undisturbed_s));
  root.set("updates", Value::of(answer.num_updates));
  Value clocks = Value::list();
  for (const ProcessClock& clock : answer.alignment.clocks) {
    Value item = Value::map();
    item.set("process", Value::of(static_cast<int64_t>(clock.process)));
    item.set("host", Value::of(clock.host));
    item.set("offset_s", Value::of(clock.offset_s));
    item.set("half_width_s", finite_or_null(clock.half_width_s));
    item.set("by_host_s", finite_or_null(clock.by_host_s));
    item.set("note", Value::of(clock.note));
    clocks.push(std::move(item));
  }
  root.set("clocks", std::move(clocks));
  Value path = Value::list();
  for (const PathShare& share : answer.path) {
    Value item = Value::map();
    item.set("where", Value::of(share.where));
    item.set("kind", Value::of(share.kind));
    item.set("seconds_per_step", Value::of(share.seconds));
    path.push(std::move(item));
  }
  root.set("critical_path", std::move(path));
  root.set("critical_actions", value_list(answer.actions));
  Value questions = Value::list();
  for (const Question& question : answer.questions) {
    Value item = Value::map();
    item.set("set", Value::of(question.text));
    item.set("step_s", Value::of(question.step_s));
    questions.push(std::move(item));
  }
  root.set("what_if", std::move(questions));
  Value proposals = Value::list();
  for (const Proposal& proposal : answer.proposals) {
    Value item = Value::map();
    item.set("kind", Value::of(proposal.kind));
    item.set("what", Value::of(proposal.what));
    item.set("settings", Value::of(proposal.settings));
    item.set("step_s", Value::of(proposal.step_s));
    item.set("note", Value::of(proposal.note));
    proposals.push(std::move(item));
  }
  root.set("proposals", std::move(proposals));
  root.set("notes", value_list(answer.notes));
  return root;
}

std::string change(double now_s, double before_s) {
  return before_s > 0 ? fmt::format("{:+.1f}%", 100 * (now_s / before_s - 1)) : std::string("-");
}

std::string describe_clocks(const Alignment& alignment) {
  std::string text = "\nclock offsets from the first process\n";
  TextTable table({"process", "host", "offset", "uncertainty", "by the host's clock"});
  for (std::size_t i = 1; i < alignment.clocks.size(); ++i) {
    const ProcessClock& clock = alignment.clocks[i];
    table.row({fmt::format("{}", clock.process), clock.host,
               fmt::format("{:+.3f} ms", 1e3 * clock.offset_s),
               std::isfinite(clock.half_width_s)
                   ? fmt::format("{:.3f} ms", 1e3 * clock.half_width_s)
                   : "unknown",
               std::isfinite(clock.by_host_s) ? fmt::format("{:+.3f} ms", 1e3 * clock.by_host_s)
                                              : "another host"});
  }
  text += table.str();
  for (const ProcessClock& clock : alignment.clocks) {
    if (!clock.note.empty()) {
      text += fmt::format("process {}: {}\n", clock.process, clock.note);
    }
  }
  return text;
}

std::string describe_path(const Answer& answer) {
  std::string text = "\ncritical path, seconds per step\n";
  TextTable table({"where", "what", "time", "share"});
  double sum = 0;
  for (const PathShare& share : answer.path) {
    sum += share.seconds;
  }
  constexpr double kLeastShare = 1e-3;
  for (const PathShare& share : answer.path) {
    if (share.seconds < kLeastShare * sum) {
      break;
    }
    table.row({share.where, share.kind, format_seconds(share.seconds),
               fmt::format("{:.1f}%", 100 * share.seconds / sum)});
  }
  text += table.str();
  if (!answer.actions.empty()) {
    text += fmt::format("one step of it: {}\n", fmt::join(answer.actions, " "));
  }
  return text;
}

std::string describe(const Answer& answer) {
  std::string text = fmt::format("{} in {}, {} recorded\n", counted(answer.num_ranks, "rank"),
                                 counted(std::ssize(answer.alignment.clocks), "process"),
                                 counted(answer.num_updates, "update"));
  if (answer.alignment.clocks.size() > 1) {
    text += describe_clocks(answer.alignment);
  }
  text += fmt::format(
      "\nstep  measured {}, replayed {} ({}); with median durations {} ({}), with the fastest "
      "tenth of durations {} ({})\n",
      format_seconds(answer.measured_s), format_seconds(answer.replayed_s),
      change(answer.replayed_s, answer.measured_s), format_seconds(answer.typical_s),
      change(answer.typical_s, answer.measured_s), format_seconds(answer.undisturbed_s),
      change(answer.undisturbed_s, answer.measured_s));
  text += describe_path(answer);
  if (!answer.questions.empty()) {
    text += "\nwhat if\n";
    TextTable table({"set", "step", "change"});
    for (const Question& question : answer.questions) {
      table.row({question.text, format_seconds(question.step_s),
                 change(question.step_s, answer.replayed_s)});
    }
    text += table.str();
  }
  if (!answer.proposals.empty()) {
    text += "\nproposals\n";
    for (const Proposal& proposal : answer.proposals) {
      text +=
          fmt::format("{}: {}\n  step {} ({})\n", proposal.kind, proposal.what,
                      format_seconds(proposal.step_s), change(proposal.step_s, answer.replayed_s));
      if (!proposal.settings.empty()) {
        text += ' ';
        for (const std::string& setting : split(proposal.settings, ' ')) {
          text += " --set " + shell_quoted(setting);
        }
        text += '\n';
      }
      if (!proposal.note.empty()) {
        text += fmt::format("  {}\n", proposal.note);
      }
    }
  }
  for (const std::string& note : answer.notes) {
    text += "\nnote: " + note + "\n";
  }
  return text;
}

}  // namespace

int run_replay(const CommandArgs& parsed, Output& output) {
  const auto& args = dynamic_cast<const ReplayArgs&>(parsed);
  const Answer answer = make_answer(read(args.dir), args);
  output.document(to_value(answer));
  output.text(describe(answer));
  if (!args.trace.empty()) {
    output.text(fmt::format("\ntrace written to {}\n", args.trace));
  }
  return 0;
}

}  // namespace millrace::cli
