// millrace compare --until: tunes each candidate's learning rate, and times it to a target.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <csignal>
#include <cstdlib>
#include <exception>
#include <filesystem>
#include <set>

#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/gpu_defaults.h"
#include "millrace/comm/launch/stop_signal.h"
#include "millrace/planning/config/parse.h"
#include "millrace/planning/config/run_candidates.h"
#include "millrace/tools/bench/curve_trainer.h"
#include "millrace/tools/commands/commands.h"

namespace millrace::cli {
namespace {

std::string until_path(const UntilArgs& args, const char* name) {
  return (std::filesystem::path(args.output) / name).string();
}

// Kept runs are used only on request, because nothing tells whether the machines have changed.
void open_until_folder(const UntilArgs& args) {
  for (const char* name : {kCurvesFile, kCurvesPlotFile, "finished"}) {
    const std::string path = until_path(args, name);
    if (!args.resume && std::filesystem::exists(path) && !std::filesystem::is_empty(path)) {
      throw Error(ErrorCode::kInvalidArgument,
                  "this folder holds an earlier comparison; add --resume to reuse its runs, or "
                  "choose another --output")
          .in_file(args.output);
    }
  }
  make_directories(until_path(args, "finished"));
}

void join_for_candidates(const UntilArgs& args, const std::vector<RunCandidate>& candidates,
                         Membership& membership) {
  std::string compared =
      fmt::format("--until {}\n--seeds {}\n--lr {}\n--eval-every {}\n--max-seconds {}\n",
                  args.target, args.seeds, fmt::join(args.rates, ","),
                  args.eval_samples.value_or(0), args.max_s.value_or(0));
  Timeout timeout = 0;  // the most patient of all
  for (const RunCandidate& candidate : candidates) {
    compared += to_toml(millrace::to_value(candidate.config));
    const Timeout own = candidate.config.parallel.timeout();
    timeout = {std::max(timeout.seconds, own.seconds),
               timeout.follows_progress || own.follows_progress};
  }
  membership.join(candidates.front().config.parallel, timeout, compared);
}

class UntilComparison {
 public:
  UntilComparison(const UntilArgs& args, bool fresh, Membership& membership, Output& output)
      : args_(args),
        membership_(membership),
        output_(output),
        options_{.target = parse_quality_target(args.target),
                 .eval_samples = args.eval_samples,
                 .max_s = args.max_s,
                 .folder = until_path(args, "finished"),
                 .prepare = {.cache_dir = default_cache_dir(), .fresh = fresh}} {
    options_.prepare.callback = make_callback();
  }

  // The candidates take turns, so that a busy spell of the machine does not hit only one.
  CurveComparison measure(std::vector<RunCandidate> candidates) {
    CurveComparison result{.target = options_.target};
    if (membership_.leads() && !args_.baseline.empty()) {
      result = curves_from(read_document(args_.baseline), options_.target);
    }
    const std::size_t first = result.candidates.size();
    std::vector<bench::CurveTrainer> trainers;
    for (RunCandidate& candidate : candidates) {
      trainers.emplace_back(options_, membership_);
      result.candidates.push_back(first_seed(trainers.back(), candidate));
    }
    for (int round = 1; round < args_.seeds; ++round) {
      for (std::size_t i = 0; i < candidates.size(); ++i) {
        ++candidates[i].config.train.seed;
        result.candidates[first + i].runs.push_back(train(trainers[i], candidates[i]));
      }
    }
    return result;
  }

 private:
  // Leaves the best learning rate in the candidate. A rate is given up once it cannot win.
  CandidateCurves first_seed(bench::CurveTrainer& trainer, RunCandidate& candidate) {
    CandidateCurves curves{.name = candidate.name};
    if (args_.rates.empty()) {
      curves.runs.push_back(train(trainer, candidate));
      return curves;
    }
    std::optional<int64_t> give_up_step;
    std::size_t best = 0;
    candidate.config.train.auto_lr = false;
    for (std::size_t i = 0; i < args_.rates.size(); ++i) {
      candidate.config.train.lr = args_.rates[i];
      curves.tuning.push_back(train(trainer, candidate, give_up_step));
      best = learns_faster(curves.tuning[i], curves.tuning[best], options_.target) ? i : best;
      if (const auto reached = first_at_target(curves.tuning[best], options_.target)) {
        give_up_step = reached->step;
      }
    }
    candidate.config.train.lr = args_.rates[best];
    curves.runs.push_back(curves.tuning[best]);
    return curves;
  }

  LearningCurve train(bench::CurveTrainer& trainer, const RunCandidate& candidate,
                      std::optional<int64_t> give_up_step = std::nullopt) {
    const TrainConfig& config = candidate.config.train;
    output_.text(fmt::format("{}, seed {}{}\n", candidate.name, config.seed,
                             config.auto_lr ? "" : fmt::format(", lr {:g}", config.lr)));
    return trainer.curve(candidate.config, give_up_step);
  }

  Callback make_callback() {
    Callback callback = stop_on_signals();
    callback.on_note = [this](const std::string& note) {
      if (notes_.insert(note).second) {
        output_.text((note.starts_with("warning: ") ? "" : "note: ") + note + "\n");
      }
    };
    callback.on_stall = [this](const std::string& text) { output_.warning(text + "\n"); };
    callback.on_eval = [this](const EvalEvent& event) {
      output_.progress(fmt::format("  step {}: test {} {:.4f}", event.step,
                                   options_.target.metric(),
                                   options_.target.is_accuracy ? event.accuracy : event.loss));
    };
    callback.on_heartbeat = [this](RunPhase phase, int64_t step) {
      membership_.at_step(step);
      membership_.at(phase == RunPhase::kTraining ? JobPhase::kTraining : JobPhase::kEvaluating);
    };
    return callback;
  }

  const UntilArgs& args_;
  Membership& membership_;
  Output& output_;
  bench::CurveOptions options_;
  std::set<std::string> notes_;  // that were printed
};

void report_curves(const CurveComparison& result, const UntilArgs& args, Output& output) {
  const Value answer = millrace::to_value(result);
  write_file_atomically(until_path(args, kCurvesFile), to_json(answer) + "\n");
  write_file_atomically(until_path(args, kCurvesPlotFile), curves_svg(result));
  output.document(answer);
  output.text(
      fmt::format("\n{}plot: {}\n", curves_table(result), until_path(args, kCurvesPlotFile)));
}

}  // namespace

int run_compare_until(const RunArgs& run, const UntilArgs& args, Output& output) {
  std::vector<RunCandidate> candidates = read_candidates(run, args.candidates);
  const WorldPlace place = find_run_world(args.launch.backend, candidates.front().config);
  if (place.process != 0) {
    output.silence();
  }
  Membership membership(place);
  try {
    UntilComparison comparison(args, run.fresh, membership, output);
    share_processes(candidates, place.num_processes);
    join_for_candidates(args, candidates, membership);
    if (membership.leads()) {
      open_until_folder(args);
    }
    const CurveComparison result = comparison.measure(candidates);
    if (membership.leads()) {
      report_curves(result, args, output);
    }
    membership.leave();
    return 0;
  } catch (const std::exception& exception) {
    const Error error = as_error(exception);
    if (error.code() == ErrorCode::kInterrupted ||
        (error.code() == ErrorCode::kPeerLost && stop_signal() != 0)) {
      membership.interrupt(error);
      output.text("interrupted; add --resume to reuse the finished runs\n");
      return 128 + (stop_signal() != 0 ? stop_signal() : SIGTERM);
    }
    if (membership.fail(error)) {
      return exit_status_of(error);
    }
    throw;
  }
}

}  // namespace millrace::cli
