#include "millrace/api/internal/run_setup.h"

#include <fmt/format.h>

#include <algorithm>
#include <exception>
#include <filesystem>
#include <utility>

#include "millrace/api/internal/table_advice.h"
#include "millrace/base/host_memory.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/planning/config/process_workers.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/checkpoint/resume.h"
#include "millrace/runtime/checkpoint/safetensors_index.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/prepare/hooks.h"
#include "millrace/runtime/train/prepare/model_memory.h"
#include "millrace/runtime/train/state/earlier_defaults.h"
#include "millrace/runtime/train/state/identity.h"
#include "millrace/runtime/train/state/weight_files.h"
#include "millrace/runtime/train/step_rule.h"

namespace millrace::internal {
namespace {

void check_replication(const RunSetup& setup) {
  const ParallelConfig& parallel = setup.config.parallel;
  if (!parallel.replicates()) {
    return;
  }
  const auto unsupported = [&parallel](const std::string& why) {
    return Error(ErrorCode::kUnsupported, why)
        .at_key(parallel.chain_replication_steps > 0 ? "parallel.chain_replication_steps"
                                                     : "parallel.global_replication_steps");
  };
  const World* world = setup.options.world;
  if (world == nullptr) {
    setup.options.callback.on_note("replication has no effect in a single process");
  } else if (world->engine() != "gloo") {
    throw unsupported(fmt::format(
        "the survivors of a lost process cannot regroup under the {} backend; use gloo, or restart "
        "from checkpoints",
        world->engine()));
  }
}

// A repeated command continues on the plan that it made before.
void keep_stored_plan(RunSetup& setup, const RunIdentity& identity) {
  const bool stored =
      setup.directory != nullptr && setup.directory->has_plan_for(settings_digest(identity));
  const auto shared = [&](const char* file) {
    return broadcast(
        setup.options.world,
        stored ? to_json(read_document(setup.directory->path() + "/" + file).root, -1) : "",
        kPatienceS);
  };
  if (const std::string plan = shared(kPlanFile); !plan.empty()) {
    setup.options.plan = plan_from(parse_json(plan, kPlanFile));
    setup.options.profile = profile_from(parse_json(shared(kProfileFile), kProfileFile));
    setup.options.fresh = false;
  }
}

// The plan of the checkpoint's run, in every process. Nothing for a checkpoint outside its run
// folder.
std::optional<Plan> resumed_plan(const ResumePoint& point, const PrepareOptions& options) {
  const std::filesystem::path file = std::filesystem::path(point.path) / "../.." / kPlanFile;
  std::string text;
  std::error_code ignored;
  if ((options.world == nullptr || options.world->leads()) &&
      std::filesystem::exists(file, ignored)) {
    try {
      text = to_json(to_value(plan_from(read_document(file))), -1);
    } catch (const Error& error) {
      options.callback.on_note(
          fmt::format("the run's threads and kernels are chosen again: {}", error.what()));
    }
  }
  text = broadcast(options.world, text, kPatienceS);
  return text.empty() ? std::nullopt : std::optional(plan_from(parse_json(text, kPlanFile)));
}

// An earlier release's planners could choose stale weights, a rule, and microbatches under batch
// norm. A run keeps those choices. Its identity lacks the keys that its planner chose.
void keep_earlier_choices(const ResumePoint& point, RunSetup& setup) {
  const std::optional<Plan>& plan = setup.options.resumed;
  ParallelConfig& parallel = setup.config.parallel;
  const auto was_chosen = [&](const std::string& key) {
    const auto& stated = point.manifest.identity.values;
    return parallel.leaves(key) && stated.contains("parallel.plan") &&
           !stated.contains("parallel." + key);
  };
  if (plan && was_chosen("schedule") && !has_flush(*find_schedule(plan->schedule).builtin)) {
    parallel.schedule = plan->schedule;
    std::erase(parallel.free, "schedule");
  }
  if (plan && was_chosen("rule") && plan->rule != parallel.rule) {
    parallel.rule = plan->rule;
    std::erase(parallel.free, "rule");
  }
  if (plan && was_chosen("microbatches") && setup.workload->model.mixes_samples()) {
    parallel.microbatches = plan->microbatches;
  }
}

// In the identity of a run whose replicas share the statistics of batch norm under every plan.
constexpr const char* kSharesStatisticsKey = "run.shares_statistics";

// Whether the checkpoint's replicas each had their own statistics, without a key that says so. An
// earlier release shared them only among equal replicas of a converted model.
bool had_statistics_per_replica(const ResumePoint& point, const RunSetup& setup) {
  const Model& model = setup.workload->model;
  const std::optional<Plan>& plan = setup.options.resumed;
  if (!model.mixes_samples() || point.manifest.identity.values.contains(kSharesStatisticsKey) ||
      !plan || plan->microbatches > 1 || setup.config.parallel.microbatches > 1) {
    return false;
  }
  return std::ranges::any_of(plan->stages, [&](const PlanStage& stage) {
    return plan->replicas_of(stage) != (model.converted == nullptr ? 1 : plan->max_replicas());
  });
}

// Collective. A resumed run keeps the batch size, step size and preconditioner that it began with.
int64_t model_memory_of(const RunSetup& setup, const std::optional<ResumePoint>& point) {
  const int64_t available =
      agree_on_model_memory(setup.config, host_memory_bytes(), setup.options.world);
  return point ? recorded_model_memory(point->manifest.identity).value_or(available) : available;
}

// Whether the checkpoint was made from these samples, with these keys of [data].
bool has_data_of(const CheckpointManifest& stored, const RunConfig& config,
                 const Workload& workload) {
  RunIdentity identity = run_identity(config, workload);
  omit_inherited_defaults(stored, identity);
  return std::ranges::none_of(compare_identities(stored.identity, identity),
                              [](const IdentityDifference& change) {
                                return change.key.starts_with("data.") && change.key != "data.path";
                              });
}

// The rules that fit an encoding to a table may have changed since the checkpoint. If the table has
// not, the run keeps its encoding. Otherwise a new fit shows what has changed.
Workload load_resumed_workload(RunConfig config, int64_t model_memory, const ResumePoint& point) {
  const std::string stored = recorded_preprocessing(point.manifest.identity);
  std::optional<Workload> fitted;
  std::exception_ptr failure;
  try {
    fitted = load_sized_workload(config, model_memory);
  } catch (const Error&) {
    failure = std::current_exception();
  }
  if (!stored.empty() && (failure || fitted->preprocessing != stored)) {
    try {
      config.parallel.memory_bytes = model_memory;
      Workload kept = reload_workload(config, parse_json(stored, kPreprocessingKey));
      if (has_data_of(point.manifest, config, kept)) {
        return kept;
      }
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kBadFile && error.code() != ErrorCode::kInvalidArgument) {
        throw;
      }
    }
  }
  if (failure) {
    std::rethrow_exception(failure);
  }
  return *std::move(fitted);
}

void report_changes(const ResumePoint& point, const RunSetup& setup, const RunIdentity& identity) {
  const Workload& workload = *setup.workload;
  const std::vector<IdentityDifference> changes =
      check_resume(point.manifest, workload.model, setup.config.train,
                   workload.streamed ? std::nullopt : std::optional(workload.data.train->size()),
                   point.path, identity);
  if (point.manifest.version == 1) {
    setup.options.callback.on_note(
        "this checkpoint has version 1, so the model's options and the data's content were not "
        "compared with it");
  } else if (!changes.empty()) {
    setup.options.callback.on_note("changed since the checkpoint: " + describe(changes));
  }
}

// Collective. Finds the checkpoint to resume. From here on, notes are also added to `notes`.
std::optional<ResumePoint> begin_set_up(RunSetup& setup, std::vector<std::string>& notes) {
  World* world = setup.options.world;
  setup.options.callback.on_note.append(
      [&notes](const std::string& note) { notes.push_back(note); });
  const bool repeats =
      broadcast(world, setup.directory != nullptr && setup.directory->repeats(), kPatienceS);
  const std::string where = setup.directory != nullptr ? setup.directory->resume() : setup.resume;
  return find_resume_point(world, where, !repeats);
}

// Collective. Compares the weights that each process reads from its own files. Process 0 supplies
// the others, and the optimizer's state.
void agree_on_initial_state(World& world, const RunSetup& setup, Workload& workload) {
  if (workload.model.converted != nullptr) {
    broadcast_initial_weights(world, workload.model);
  }
  if (setup.shares_files) {
    return;
  }
  if (workload.model.converted != nullptr) {
    check_same_mapped_weights(world, workload.model);
  }
  if (const std::string& file = setup.config.train.init_weights; !file.empty()) {
    check_same_weights(world, map_weights(file));
  }
  Tensors state;
  for (const auto& [name, tensor] : workload.initial) {
    state.push_back(tensor);
  }
  if (!equal_everywhere(world, state)) {
    workload.initial = broadcast_tensors(world, workload.initial);
  }
}

}  // namespace

RunConfig with_workers_of(const WorldPlace& place, RunConfig config) {
  config = with_process_workers(std::move(config), place.num_processes);
  return place.attempt.workers > 0 ? with_fewer_workers(config, place.attempt.workers) : config;
}

std::string settings_digest(const RunIdentity& identity) {
  std::string text;
  for (const auto& [key, value] : identity.values) {
    if (!key.starts_with("run.") && !key.starts_with("stream.")) {
      text += fmt::format("{}={}\n", key, value);
    }
  }
  return digest_of(text);
}

PreparedRun set_up_run(RunSetup setup) {
  World* world = setup.options.world;
  const Callback callback = setup.options.callback;
  std::vector<std::string> notes;
  std::optional<ResumePoint> point = begin_set_up(setup, notes);
  if (point) {
    inherit_data_options(point->manifest, setup.config);
  }
  set_codec_defaults(point ? &point->manifest : nullptr, setup.config.parallel);
  const int64_t model_memory = model_memory_of(setup, point);
  if (setup.workload == nullptr && point) {
    load_in_stored_encoding(point->manifest, setup.config, [&] {
      setup.workload =
          std::make_shared<Workload>(load_resumed_workload(setup.config, model_memory, *point));
    });
  } else if (setup.workload == nullptr) {
    setup.workload = std::make_shared<Workload>(load_sized_workload(setup.config, model_memory));
  }
  Workload& workload = *setup.workload;
  setup.config.train.dtype = dtype_name(workload.model.dtype());
  settle_config(setup.config, workload);
  apply_step_rule(setup.config.train, workload.model);
  workload.initial = std::move(setup.optimizer_state);
  check_replication(setup);
  if (world != nullptr) {
    agree_on_initial_state(*world, setup, workload);
  }
  RunIdentity identity = run_identity(setup.config, workload);
  if (point) {
    omit_inherited_defaults(point->manifest, identity);
  }
  if (world != nullptr) {
    check_same_identity(*world, identity);
  }
  for (const std::string& note : workload.data.notes) {
    setup.options.callback.on_note(note);
  }
  if (point) {
    report_changes(*point, setup, identity);
    setup.options.resumed = resumed_plan(*point, setup.options);
  } else if (!workload.streamed) {
    for (const std::string& note : table_advice(setup.config, workload.data.train->size())) {
      setup.options.callback.on_note(note);
    }
  }
  if (const auto data = identity.values.find("data.train"); data != identity.values.end() &&
                                                            data->second.ends_with("unknown") &&
                                                            (point || world != nullptr)) {
    setup.options.callback.on_note(
        "only the size of the data was compared: its samples differ from one read to the next, and "
        "it has no fingerprint()");
  }
  keep_stored_plan(setup, identity);
  if (point) {
    keep_earlier_choices(*point, setup);
  }
  if (point && had_statistics_per_replica(*point, setup)) {
    setup.config.train.batch_norm = "per_replica";
    setup.options.callback.on_note(
        "this run began with batch_norm = \"per_replica\", and keeps it");
  } else if (workload.model.mixes_samples() && setup.config.train.batch_norm != "per_replica") {
    identity.values[kSharesStatisticsKey] = "true";
  }

  setup.options.callback = callback;
  ResolvedRun run = prepare(setup.config, setup.options, setup.workload);
  run.identity = std::move(identity);
  if (workload.model.step_rule) {
    record_model_memory(model_memory, run.identity);
  }
  const std::string plan =
      describe(run.plan) + digest_of(to_json(*to_value(run.plan).find("stages"), -1));
  if (broadcast(world, plan, kPatienceS) != plan) {
    throw Error(
        ErrorCode::kInvalidArgument,
        "this process made another plan than process 0; use one version of Millrace on all hosts");
  }
  return {std::move(run), setup.workload, std::move(point), std::move(notes)};
}

PreparedRun set_up_unplanned_run(RunSetup setup) {
  if (setup.options.world != nullptr && setup.options.world->spans_processes()) {
    throw Error(ErrorCode::kUnsupported, "an external model trains in a single process");
  }
  PreparedRun prepared{.run = {}, .workload = setup.workload, .resume = {}, .notes = {}};
  prepared.resume = begin_set_up(setup, prepared.notes);
  ResolvedRun& run = prepared.run;
  // The caller compares its model and optimizer with the checkpoint's.
  const auto is_of_model = [](const auto& entry) { return entry.first.starts_with("graph."); };
  run.identity = run_identity(setup.config, *setup.workload);
  std::erase_if(run.identity.values, is_of_model);
  if (std::optional<ResumePoint> compared = prepared.resume) {
    std::erase_if(compared->manifest.identity.values, is_of_model);
    compared->manifest.tensors.clear();
    compared->manifest.optimizer = setup.config.train.optimizer;
    report_changes(*compared, setup, run.identity);
  }
  run.is_planned = false;
  run.workload = setup.workload;
  run.plan.stages = {{.layers = {"python"}, .ranks = {0}}};
  run.config = setup.config;
  run.config.parallel.replan = "never";
  TrainConfig& train = run.config.train;
  train.precision = Precision::kFull;
  // Memory is not predicted, so only the user can say that a copy of the state fits.
  train.checkpoint_in_background = train.checkpoint_in_background.value_or(false);
  return prepared;
}

ResolvedRun replan_for_survivors(const ResolvedRun& before, std::shared_ptr<Workload> workload,
                                 const std::vector<int>& ranks, JoinedWorld* world) {
  PrepareOptions options{
      .world = world, .profile = before.profile, .cluster = before.cluster, .resumed = before.plan};
  if (std::ssize(ranks) == before.config.parallel.workers) {
    options.plan = before.plan;
  } else {
    options.cluster->links.clear();  // they name the old ranks
    std::vector<double>& speeds = options.cluster->relative_speed;
    for (std::size_t i = 0; speeds.size() > 1 && i < ranks.size(); ++i) {
      speeds[i] = before.cluster.speed_of(ranks[i]);
    }
    std::vector<double>& memory = options.cluster->device_memory_bytes;
    for (std::size_t i = 0; !memory.empty() && i < ranks.size(); ++i) {
      memory[i] = before.cluster.memory_of(ranks[i]);
    }
  }
  RunConfig config = with_fewer_workers(before.config, static_cast<int>(ranks.size()));
  config.train.init_weights.clear();
  ResolvedRun run = prepare(config, options, std::move(workload));
  run.config.train =
      before.config.train;  // the learning rate follows the replicas that the run began with
  return run;
}

}  // namespace millrace::internal
