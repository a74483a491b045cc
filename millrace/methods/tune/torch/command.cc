// millrace tune: search the schedules of the matrix products and convolutions that a run executes.
#include <ATen/Parallel.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstdlib>
#include <map>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/core/report/progress.h"
#include "millrace/methods/tune/report.h"
#include "millrace/methods/tune/torch/caches.h"
#include "millrace/methods/tune/torch/library_kernel.h"
#include "millrace/methods/tune/tune_args.h"
#include "millrace/methods/tune/tune_task.h"
#include "millrace/model/ops/cpu/product_choice.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/prepare/kernel_choice.h"

namespace millrace::cli {
namespace {

void check_tunable(const RunConfig& config, const Model& model, const std::string& file) {
  const auto refuse = [&file](const char* key, const char* remedy) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("only Millrace's float32 CPU kernels can be tuned; {}", remedy))
        .in_file(file)
        .at_key(key);
  };
  if (config.emulates_model()) {
    refuse("emulate.profile", "tune a run with a real model");
  } else if (config.train.device != "cpu") {
    refuse("train.device", "set device = \"cpu\"");
  } else if (model.dtype() != at::kFloat) {
    refuse("train.dtype", "set dtype = \"float32\"");
  } else if (config.train.kernels == CpuKernels::kLibtorch) {
    refuse("train.kernels", "set kernels = \"auto\"");
  }
}

// Trains one full step per replica, and returns the tasks that ran, with the most work first.
// `model` is the run's.
std::vector<KernelTask> executed_tasks(const ResolvedRun& run, Model& model) {
  std::mutex mutex;
  std::map<KernelTask, double> flops;
  model.tuning.on_lookup = [&](const KernelTask& task) {
    const std::lock_guard lock(mutex);
    flops[task] += tune::product_extents(task).flops();
  };
  const TrainConfig& config = run.config.train;
  const SampleOrder order(run.data().train->size(), config.batch, config.seed, config.drop_last);
  const int64_t steps = std::min<int64_t>(run.plan.max_replicas(), order.steps_per_epoch());
  Session(session_setup(run)).train(*run.data().train, order, 0, 0, steps, Callback());
  model.tuning.on_lookup = nullptr;
  std::vector<KernelTask> tasks;
  for (const auto& entry : flops) {
    tasks.push_back(entry.first);
  }
  std::ranges::stable_sort(tasks, std::greater<>(),
                           [&flops](const KernelTask& task) { return flops.at(task); });
  return tasks;
}

KernelSchedules winning_schedules(const std::vector<tune::TuningRecord>& records) {
  KernelSchedules schedules;
  for (const tune::TuningRecord& record : records) {
    if (record.used) {
      schedules[record.task] = record.best.knobs;
    }
  }
  return schedules;
}

// Repeats the run's first steps. `model` is the run's.
bool trains_faster_with(const KernelSchedules& schedules, const ResolvedRun& run, Model& model) {
  constexpr int64_t kTimedSteps = 4;
  const TrainConfig& config = run.config.train;
  const SampleOrder order(run.data().train->size(), config.batch, config.seed, config.drop_last);
  const int64_t steps = std::min(kTimedSteps * run.plan.max_replicas(), order.steps_per_epoch());
  SessionSetup setup = session_setup(run);
  setup.train.lr *= 1e-6;  // against divergence; not 0, because parameter groups divide by it
  Session session(setup);
  return tune::speeds_up_steps([&](bool tuned) {
    model.tuning.schedules = tuned ? schedules : KernelSchedules();
    const double start_s = monotonic_s();
    session.train(*run.data().train, order, 0, 0, steps, Callback());
    return monotonic_s() - start_s;
  });
}

tune::CompilerCommand compiler_from_environment() {
  const char* given = std::getenv("CXX");
  std::vector<std::string> words = split(given == nullptr ? "" : given, ' ');
  std::erase(words, "");
  return words.empty() ? tune::CompilerCommand() : tune::CompilerCommand{words};
}

class TuneCommand {
 public:
  TuneCommand(const TuneArgs& args, const std::string& cache_dir, const Model& model,
              Output& output)
      : args_(args),
        cache_dir_(cache_dir),
        model_(model),
        output_(output),
        progress_(print_progress(output)),
        // prepare() has warned of the model's own damaged records, and the others only lose
        // transfer.
        cache_(tuning_cache(cache_dir, [](const std::string& /*warning*/) {})),
        code_(code_cache(cache_dir)),
        generation_{
            !args.precompiled, compiler_from_environment(), [&output](const Error& error) {
              output.warning(fmt::format(
                  "warning: {}; tuning goes on with the precompiled kernels only\n", error.what()));
            }} {}

  // A task that has a record with enough trials is not searched again.
  void tune_all(const ResolvedRun& run, Model& model, const std::vector<KernelTask>& tasks) {
    if (generation_.enabled) {
      code_.create();  // fails before the search if runs would refuse it
    }
    const std::vector<tune::TuningRecord> known = cache_.records(model.name);
    std::vector<tune::TuningRecord> history = cache_.all_records();
    std::vector<tune::TuningRecord> results;
    bool searched = false;
    for (const KernelTask& task : tasks) {
      const auto cached = std::ranges::find(known, task, &tune::TuningRecord::task);
      if (cached != known.end() && !args_.run.fresh &&
          std::ssize(cached->trials) >= std::min(args_.trials, space_of(task).size())) {
        results.push_back(*cached);
        restore_code(*cached);
        continue;
      }
      tune::TaskCandidates candidates = candidates_of(task);
      results.push_back(tuned(candidates, args_.trials, history,
                              fmt::format("task {} of {}", results.size() + 1, tasks.size())));
      store_code(candidates, results.back());
      cache_.store(model.name, results.back());
      history.push_back(results.back());
      searched = true;
    }
    if (searched) {
      confirm_in_steps(run, model, results);
    }
    output_.end_progress();
    report(run, results);
  }

  // On the largest product and the largest convolution. The cache is neither read nor written.
  void compare(const std::vector<KernelTask>& tasks) {
    Value answer = Value::map();
    Value& comparisons = answer.set("comparisons", Value::list());
    for (const bool products : {true, false}) {
      std::vector<KernelTask> alike = tasks;
      std::erase_if(alike, [products](const KernelTask& task) {
        return (task.op == TunedOperator::kMatmul) != products;
      });
      if (!alike.empty()) {
        const tune::ComparisonReport result = compared(alike);
        output_.text(tune::comparison_table(result));
        comparisons.push(tune::to_value(result));
      }
    }
    output_.document(answer);
  }

 private:
  static tune::ScheduleSpace space_of(const KernelTask& task) {
    return {task, kernels::instruction_sets().back()};
  }

  // Generated convolutions take channels-first images, and a converted model's are channels-last.
  tune::TaskCandidates candidates_of(const KernelTask& task) {
    const bool fits = task.op == TunedOperator::kMatmul || model_.converted == nullptr;
    return {task, product_choice_of(&model_.tuning).kernel, library_,
            fits ? generation_ : no_generation_};
  }

  tune::TuningRecord tuned(tune::TaskCandidates& candidates, int64_t trials,
                           const std::vector<tune::TuningRecord>& history,
                           const std::string& label) const {
    const std::string what =
        fmt::format("{}: {}", label, tune::task_text(candidates.space().task()));
    return tune::tune_task(candidates, {.trials = trials}, history,
                           [&](double share) { progress_.on_progress(what, share); });
  }

  void store_code(tune::TaskCandidates& candidates, const tune::TuningRecord& record) const {
    if (!record.used || !record.generated) {
      return;
    }
    if (const tune::GeneratedKernel* kernel = candidates.generated(record.best.knobs)) {
      code_.store(*kernel);
    }
  }

  // Compiles and checks a cached winner again if its code does not load, as after an upgrade.
  void restore_code(const tune::TuningRecord& record) {
    if (!tune::load_winners(code_, {record}, winning_schedules({record})).failures.empty()) {
      tune::TaskCandidates candidates = candidates_of(record.task);
      store_code(candidates, record);
    }
  }

  void confirm_in_steps(const ResolvedRun& run, Model& model,
                        std::vector<tune::TuningRecord>& results) const {
    const KernelSchedules schedules = winning_schedules(results);
    model.tuning.schedules = schedules;
    load_generated_kernels(model, cache_dir_, progress_.on_note);
    output_.progress("timing training steps");
    if (schedules.empty() || trains_faster_with(schedules, run, model)) {
      return;
    }
    for (tune::TuningRecord& record : results) {
      if (std::exchange(record.used, false)) {
        cache_.store(model.name, record);
      }
    }
    output_.text("the tuned schedules did not speed up training steps, so the defaults stay\n");
  }

  // The first task, with transfer from the next three.
  tune::ComparisonReport compared(const std::vector<KernelTask>& tasks) {
    constexpr std::size_t kTransferTasks = 3;
    constexpr int kSeeds = 5;
    std::vector<tune::TuningRecord> history;
    for (std::size_t t = 1; t < tasks.size() && t <= kTransferTasks; ++t) {
      tune::TaskCandidates other = candidates_of(tasks[t]);
      history.push_back(
          tuned(other, std::max(args_.trials, TuneArgs().trials), {}, "for transfer"));
    }
    const KernelTask& task = tasks.front();
    tune::TaskCandidates candidates = candidates_of(task);
    const tune::ScheduleSpace& space = candidates.space();
    int64_t measured = 0;
    const tune::ScheduleCost cost = [&](const KernelKnobs& knobs) {
      output_.progress(fmt::format("{}: measurement {}", tune::task_text(task), ++measured));
      return candidates.time_s(knobs);
    };
    tune::ComparisonReport result{
        space.size(), tune::compare_searches(space, cost, args_.trials, kSeeds, history),
        tune::TuningRecord{task}, candidates.naive_time_s()};
    candidates.confirm(result.comparison.best.knobs, result.confirmed);
    return result;
  }

  void report(const ResolvedRun& run, const std::vector<tune::TuningRecord>& results) const {
    Plan plan = run.plan;
    plan.kernels->schedules = winning_schedules(results);
    Value answer = Value::map();
    const std::string folder = cache_.folder_of(run.model().name);
    answer.set("cache", Value::of(folder));
    answer.set("tasks", value_list(results, tune::summary_value));
    if (!args_.output.empty()) {
      write_file_atomically(args_.output, to_json(to_value(plan)) + "\n");
    } else if (run.config.parallel.plan_is_file()) {
      output_.warning(
          "warning: a plan file fixes its schedules; -o FILE writes one with the tuned ones\n");
    }
    output_.document(answer);
    output_.text(tune::records_table(results));
    output_.text(fmt::format("{} of {} tasks use a tuned schedule; cached in {}\n",
                             plan.kernels->schedules.size(), results.size(), folder));
  }

  const TuneArgs& args_;
  const std::string cache_dir_;
  const Model& model_;
  Output& output_;
  const Callback progress_;
  const tune::TuningCache cache_;
  const tune::CodeCache code_;
  tune::CodeGeneration generation_;
  tune::CodeGeneration no_generation_;
  const tune::LibraryKernel library_ = libtorch_kernel();
};

}  // namespace

int run_tune(const CommandArgs& parsed, Output& output) {
  const auto& args = dynamic_cast<const TuneArgs&>(parsed);
  const RunConfig config = read_run_config(args.run.config, args.run.set);
  const std::string cache_dir = default_cache_dir();
  if (cache_dir.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                "there is no folder for the tuning cache; set MILLRACE_CACHE");
  }
  tune::open_xgboost();
  const auto workload = std::make_shared<Workload>(load_workload(config));
  check_tunable(config, workload->model, args.run.config);
  make_directories(cache_dir);
  const ResolvedRun run = prepare(
      config, {.cache_dir = cache_dir, .fresh = args.run.fresh, .callback = print_progress(output)},
      workload);
  const std::vector<KernelTask> tasks = executed_tasks(run, workload->model);
  at::set_num_threads(1);  // libtorch is timed by this thread's clock
  TuneCommand command(args, cache_dir, workload->model, output);
  if (args.compare) {
    command.compare(tasks);
  } else {
    command.tune_all(run, workload->model, tasks);
  }
  return 0;
}

}  // namespace millrace::cli
