#include "millrace/runtime/train/prepare.h"

#include <fmt/format.h>

#include <algorithm>
#include <exception>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/counted.h"
#include "millrace/base/host_memory.h"
#include "millrace/base/text.h"
#include "millrace/core/world_place.h"
#include "millrace/model/device.h"
#include "millrace/planning/config/boundary_run.h"
#include "millrace/runtime/train/internal/measurements.h"
#include "millrace/runtime/train/internal/planning.h"
#include "millrace/runtime/train/internal/run_checks.h"
#include "millrace/runtime/train/prepare/codec_notes.h"
#include "millrace/runtime/train/prepare/collective_choice.h"
#include "millrace/runtime/train/prepare/core_choice.h"
#include "millrace/runtime/train/prepare/hooks.h"
#include "millrace/runtime/train/prepare/init_weights.h"
#include "millrace/runtime/train/prepare/kernel_choice.h"
#include "millrace/runtime/train/prepare/memory_limits.h"
#include "millrace/runtime/train/prepare/model_memory.h"
#include "millrace/runtime/train/state/copy_budget.h"
#include "millrace/runtime/train/step_rule.h"

namespace millrace {
namespace {

// The size that the note on collectives speaks of.
constexpr double kNotedBytes = 4e6;

// Where the ranks of this process compute, and why.
std::string device_note(const RunConfig& config, const World* world) {
  std::vector<std::string> choices;
  for (int rank = 0; rank < config.parallel.workers; ++rank) {
    if (world == nullptr || world->process_of(rank) == world->process()) {
      const at::Device device =
          compute_device(config.train.device, world == nullptr ? rank : world->device_place(rank));
      choices.push_back(fmt::format("rank {} on {} ({})", rank, device.str(), device_name(device)));
    }
  }
  const at::Device named(config.train.device);
  const std::string rule =
      named.has_index()
          ? "train.device puts all ranks on one GPU"
          : fmt::format(
                "a rank's GPU is (local process index x ranks per process + rank within the "
                "process) modulo the {} visible",
                count_devices(named.type()));
  return fmt::format("{}: {}", rule, join(choices, ", "));
}

// The configuration, the model and the data. Loads `workload` if it is null.
ResolvedRun loaded_run(const RunConfig& config, World* world, std::shared_ptr<Workload>& workload) {
  ResolvedRun job;
  job.config = config;
  internal::check_names(job.config);
  check_boundary_codec(job.config);
  if (!compute_device(config.train.device, 0).is_cpu()) {  // refuses one that is not there
    job.add_important_note(device_note(config, world));
  }
  if (workload == nullptr) {
    workload = std::make_shared<Workload>(load_sized_workload(
        job.config, agree_on_model_memory(job.config, host_memory_bytes(), world)));
  }
  if (!config.train.init_weights.empty()) {
    job.add_important_note(apply_init_weights(*workload, config));
  }
  job.config.train.dtype = dtype_name(workload->model.dtype());
  settle_config(job.config, *workload);
  if (const auto note = apply_step_rule(job.config.train, workload->model, world)) {
    job.add_important_note(*note);
  }
  job.workload = workload;
  internal::check_assignment(job);
  return job;
}

class Preparation {
 public:
  // `draft`: one of core_choices().
  Preparation(ResolvedRun draft, const PrepareOptions& options)
      : options_(options),
        job_(std::move(draft)),
        measurements_(job_, options_, tell()),
        planning_(
            job_, options_.world, [this](int64_t samples) { return profile_for(samples); }, tell(),
            options_.callback.on_detail) {}

  // `model` is the draft's, and gets the chosen kernels.
  ResolvedRun run(Model& model) {
    if (options_.plan) {
      planning_.keep(*options_.plan);
    }
    planning_.check();
    const std::optional<KernelChoices> choices = choose_kernels(job_, model, options_);
    note_slow_precision();
    make_cluster();
    if (!options_.cluster) {
      internal::set_memory_limits(job_, options_.world);
    }
    const bool has_backend =
        spans_processes() && options_.world->offers_native() && options_.world->engine() != "mpi";
    const internal::RunCollectives chosen =
        internal::choose_run_collectives(parallel(), has_backend, options_.resumed);
    make_reductions(chosen.all_reduce);
    if (computes_on_cores() && !options_.profile) {  // which has the slowdown in it
      job_.cores = measurements_.shared_cores();
    }
    if (!options_.profile && options_.profile_file.empty()) {
      measure_load();
    }
    job_.overhead = options_.script_optimizer_buffers
                        ? std::vector{options_.script_overhead}
                        : internal::measure_overhead(job_, options_.world);
    planning_.plan();
    job_.plan.kernels = choices;
    job_.plan.backend_collectives = chosen.on_backend;
    for (const std::string& note : internal::codec_notes(job_)) {
      job_.add_important_note(note);
    }
    planning_.add_alternatives();
    predict_state_copies(job_);
    return std::move(job_);
  }

 private:
  const ParallelConfig& parallel() const { return job_.config.parallel; }
  const TrainConfig& train() const { return job_.config.train; }
  bool spans_processes() const {
    return options_.world != nullptr && options_.world->spans_processes();
  }

  bool computes_on_cores() const {
    return train().device == "cpu" && !job_.config.emulates_model();
  }

  // Before profiling, which is slow too.
  void note_slow_precision() const {
    if (computes_on_cores() && !cpu_computes_in(train().precision)) {
      options_.callback.on_note(fmt::format(
          "this CPU has no {0} instructions, so precision = \"{0}\" will be much slower than "
          "\"full\"",
          to_string(train().precision)));
    }
  }

  internal::TellNote tell() const { return options_.callback.on_note; }

  void measure_load() {
    const ProbeSamples probe = [this](const std::vector<int64_t>& indices, const std::string& key) {
      return measurements_.probe(indices, key);
    };
    for (const PreparationHooks& method : preparation_hooks()) {
      if (method.measure_load != nullptr && measured_.load == nullptr) {
        measured_ = method.measure_load(job_, probe);
      }
    }
    job_.load = measured_.load;
  }

  Profile profile_for(int64_t samples) {
    if (options_.profile) {
      return with_samples(*options_.profile, samples);
    }
    if (measured_.profile_of) {
      return measured_.profile_of(samples);
    }
    // Times are scaled by samples wherever a profile is used.
    return job_.emulation && job_.emulation->profile ? *job_.emulation->profile
                                                     : measurements_.profile(samples);
  }

  // The cluster of the prediction and, where [emulate] stands, of the run.
  void make_cluster() {
    const std::optional<EmulateConfig>& emulate = job_.config.emulate;
    const bool given = parallel().cluster != "auto";
    if (!given && job_.config.emulates_model()) {
      job_.cluster = free_cluster(parallel().workers);
    } else {
      find_cluster();
    }
    if (!emulate) {
      return;
    }
    job_.cluster = emulated_cluster(*emulate, std::move(job_.cluster));
    if (job_.config.emulates_model()) {
      // Real actions have a real overhead, which nobody emulates.
      job_.cluster.action_overhead_s = 0;
    }
    job_.emulation = emulation_config(*emulate, job_.cluster, !given);
    job_.add_important_note(emulation_note());
  }

  void find_cluster() {
    if (options_.cluster) {
      job_.cluster = *options_.cluster;
      return;
    }
    if (parallel().cluster != "auto") {
      job_.cluster = cluster_from(read_document(parallel().cluster));
      if (job_.cluster.num_devices() < parallel().workers) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("{} for [parallel] workers = {}",
                                counted(job_.cluster.num_devices(), "device"), parallel().workers))
            .in_file(parallel().cluster);
      }
      return;
    }
    job_.cluster = measurements_.cluster();
  }

  std::string emulation_note() const {
    const EmulateConfig& emulate = *job_.config.emulate;
    std::string text = "devices and links are emulated: all times are emulated times";
    if (emulate.time_scale != 1) {
      text += fmt::format(", and take {:g} times as long in real time", emulate.time_scale);
    }
    if (job_.config.emulates_model()) {
      text += "; the model is a placeholder for the profile, so its losses are meaningless";
    }
    return text;
  }

  void make_reductions(const std::string& collective) {
    find_codec(parallel().codec);
    const bool encodes = parallel().codec != "none";
    if (!spans_processes()) {
      return;
    }
    std::shared_ptr<const Codec> made;
    if (encodes) {
      made = make_codec(parallel());
    }
    job_.reductions = std::make_shared<Reductions>(
        job_.cluster, parallel().workers, options_.world->num_processes(), collective,
        std::move(made),
        parallel().cluster == "auto" && !options_.cluster ? measurements_.collectives(collective)
                                                          : std::vector<CollectiveFit>());
    const auto elements = static_cast<int64_t>(kNotedBytes / 4);
    std::vector<int> leaders;
    for (int process = 0; process < options_.world->num_processes(); ++process) {
      leaders.push_back(
          ranks_of_process(parallel().workers, options_.world->num_processes(), process).front());
    }
    const TimedCollective chosen = job_.reductions->choose(leaders, elements, 4);
    job_.notes.push_back(
        fmt::format("an all-reduce of {} between processes takes {} with collective {}",
                    format_bytes(kNotedBytes), format_seconds(chosen.seconds), chosen.name));
  }

  const PrepareOptions options_;
  ResolvedRun job_;
  internal::Measurements measurements_;
  internal::Planning planning_;
  MeasuredLoad measured_;
};

// Leaves out a choice that cannot run, for lack of memory for example, unless none can. One
// worker is planned first, since its speed may show that the others are not worth a profile.
std::vector<ResolvedRun> prepare_each(std::vector<ResolvedRun> drafts, Model& model,
                                      const PrepareOptions& options) {
  std::vector<ResolvedRun> runs;
  std::exception_ptr failure;  // of the choice with the most workers
  std::ranges::reverse(drafts);
  for (ResolvedRun& draft : drafts) {
    if (!runs.empty() && runs.front().config.parallel.workers == 1 &&
        !internal::may_gain(runs.front(), draft.config.parallel.workers)) {
      runs.front().notes.push_back(
          fmt::format("{} were not profiled, because one worker computes near the cores' peak",
                      internal::describe_cores(draft)));
      continue;
    }
    try {
      runs.push_back(Preparation(std::move(draft), options).run(model));
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kInvalidArgument && error.code() != ErrorCode::kUnsupported) {
        throw;
      }
      failure = std::current_exception();
    }
  }
  if (runs.empty()) {
    std::rethrow_exception(failure);
  }
  return runs;
}

ResolvedRun fastest_run(std::vector<ResolvedRun> runs) {
  const auto cost = [&first = runs.front()](const ResolvedRun& run) {
    const bool has_single = first.config.parallel.workers == 1;
    return run.predicted.step_s *
           (has_single ? internal::required_speedup(first, run.config.parallel.workers) : 1);
  };
  std::vector<std::string> times;
  for (const ResolvedRun& run : runs) {
    times.push_back(fmt::format("{} with {}", format_seconds(run.predicted.step_s),
                                internal::describe_cores(run)));
  }
  ResolvedRun fastest = std::move(*std::ranges::min_element(runs, {}, cost));
  if (times.size() > 1) {
    fastest.notes.push_back("a step is predicted to take " + join(times, ", "));
  }
  return fastest;
}

}  // namespace

ResolvedRun prepare(const RunConfig& config, const PrepareOptions& options,
                    std::shared_ptr<Workload> workload) {
  ResolvedRun draft = loaded_run(config, options.world, workload);
  draft.script_optimizer_buffers = options.script_optimizer_buffers;
  return fastest_run(
      prepare_each(internal::core_choices(std::move(draft), options), workload->model, options));
}

RunConfig with_fewer_workers(RunConfig config, int workers) {
  ParallelConfig& parallel = config.parallel;
  if (workers >= parallel.workers) {
    return config;
  }
  if (parallel.stages == parallel.workers) {
    parallel.stages = workers;
  } else if (parallel.stages != 1) {
    parallel.stages.reset();
  }
  if (parallel.replicas != std::vector<int>{1}) {
    parallel.replicas.clear();
  }
  if (parallel.plan_is_file()) {
    parallel.plan = ParallelConfig().plan;
  }
  if (parallel.split_parts && workers % *parallel.split_parts != 0) {
    parallel.split = "none";
    parallel.split_parts.reset();
  }
  parallel.microbatch_size.reset();
  parallel.workers = workers;
  if (parallel.min_workers) {
    parallel.min_workers = std::min(*parallel.min_workers, workers);
  }
  return config;
}

SessionSetup session_setup(const ResolvedRun& run, World* world) {
  SessionSetup setup =
      session_setup(run.model(), run.plan, run.config, &run.data(), run.prepared_data);
  setup.world = world;
  setup.pins_threads = run.pins_threads;
  setup.link_codecs = run.predicted.link_codecs;
  setup.emulation = run.emulation ? &*run.emulation : nullptr;
  return setup;
}

double predict_epoch_s(const ResolvedRun& job, int64_t num_steps) {
  PlanSimulation run = job.simulated_as;
  run.num_steps = num_steps;
  return simulate_plan(job.plan, job.profile, job.cluster, job.config.train.batch, run)
      .trace.window_s;
}

}  // namespace millrace
