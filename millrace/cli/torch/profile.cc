// millrace profile: measure the layers of a model, or its primitives.
#include <fmt/format.h>

#include <algorithm>
#include <map>

#include "millrace/base/counted.h"
#include "millrace/base/cuda.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/cli/torch/profile_modes.h"
#include "millrace/core/report/flops_text.h"
#include "millrace/core/report/progress.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/profiler/measure_cluster.h"
#include "millrace/runtime/profiler/profile_model.h"
#include "millrace/runtime/train/prepare/hooks.h"
#include "millrace/runtime/train/prepare/kernel_choice.h"
#include "millrace/runtime/train/step_rule.h"

namespace millrace::cli {
namespace {

int layers_of(const ProfileArgs& args, const RunConfig& config, const Workload& workload,
              int64_t samples, Output& output) {
  const Callback progress = print_progress(output);
  ProfileRequest request;
  request.model = &workload.model;
  request.dataset = workload.data.train.get();
  request.samples = samples;
  request.make_batch = profiled_batch_maker(config, workload);
  request.busy_ranks = config.parallel.workers;
  request.threads = config.parallel.threads.value_or(1);
  request.train = config.train;
  request.machine = machine_name();
  request.progress = [&](double fraction) {
    progress.on_progress(
        fmt::format("profiling {} at {}, {}", workload.model.name,
                    counted(request.samples, "sample"), counted(request.busy_ranks, "busy worker")),
        fraction);
  };
  Profile profile = profile_model(request);
  if (samples > 1) {
    request.samples = fewer_samples(samples);
    request.peak = false;
    note_fixed_shares(profile, profile_model(request));
  }
  output.end_progress();
  write_file_atomically(args.output, to_json(to_value(profile)) + "\n");
  output.document(to_value(profile));
  TextTable table({"layer", "kind", "forward", "input grad", "weight grad", "update", "FLOPs",
                   "of peak", "output", "parameters", "stash"});
  double total_s = 0;
  double total_flops = 0;
  for (const LayerProfile& layer : profile.layers) {
    total_s += layer.compute_s() + layer.update_s;
    total_flops += layer.flops();
    table.row({layer.name, layer.kind, format_spread(layer.forward_s, layer.forward_spread_s),
               format_spread(layer.input_gradient_s, layer.input_gradient_spread_s),
               format_spread(layer.weight_gradient_s, layer.weight_gradient_spread_s),
               format_seconds(layer.update_s), format_flops(layer.flops()),
               format_share(layer.flops(), layer.compute_s(), profile.peak_flops_per_s),
               format_bytes(static_cast<double>(layer.output_bytes)),
               format_bytes(static_cast<double>(layer.parameter_bytes)),
               format_bytes(static_cast<double>(layer.stash_bytes))});
  }
  output.text(table.str());
  output.text(fmt::format(
      "{} per pass over {}: {}, {} of a worker's peak of {}/s; written to {}\n",
      format_seconds(total_s), counted(profile.samples_per_microbatch, "sample"),
      format_flops(total_flops), format_share(total_flops, total_s, profile.peak_flops_per_s),
      format_flops(profile.peak_flops_per_s), args.output));
  return 0;
}

ProfileMode* find_profile_mode(const std::string& flag) {
  const std::map<std::string, ProfileMode*> modes = {
#define PROFILE_MODE(name, symbol) {name, symbol},
#include "millrace/methods/registered.def"
#undef PROFILE_MODE
  };
  if (!modes.contains(flag)) {
    throw Error(ErrorCode::kUnsupported, flag + " needs a build with MILLRACE_METHODS=ON");
  }
  return modes.at(flag);
}

// A full batch is profiled on a bounded sample of its rows unless --samples asks for more.
int64_t samples_to_profile(const ProfileArgs& args, const RunConfig& config,
                           const Workload& workload) {
  if (const PlanningMode* mode = find_planning_mode(config);
      mode != nullptr && !args.predict.empty()) {
    throw Error(
        ErrorCode::kUnsupported,
        fmt::format("a latency model cannot predict the layers of {}; profile without --predict",
                    mode->model_kind));
  }
  const FullBatchPlanner* full_batch = find_full_batch_planner(config);
  if (full_batch == nullptr) {
    return args.samples.value_or(
        split_evenly(config.train.batch, config.parallel.microbatches).front());
  }
  return std::min(args.samples.value_or(full_batch->most_profiled_rows),
                  full_batch->num_rows(workload));
}

}  // namespace

int run_profile(const ProfileArgs& args, Output& output) {
  RunConfig config = read_run_config(args.run.config, args.run.set);
  if (config.emulates_model()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("this run is emulated from the profile {} and computes nothing that "
                            "could be measured or predicted; profile a run without that profile",
                            config.emulate->profile))
        .in_file(args.run.config)
        .at_key("emulate.profile");
  }
  load_torch_for(config.train.device);
  Workload workload = load_workload(config);
  settle_config(config, workload);
  apply_step_rule(config.train, workload.model);
  const int64_t samples = samples_to_profile(args, config, workload);
  if (samples < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("--samples {}: expected at least 1", samples));
  }
  if (!args.predict.empty()) {
    return find_profile_mode("--predict")(args, config, workload, samples, output);
  }
  const auto warn = [&output](const std::string& text) {
    output.warning("warning: " + text + "\n");
  };
  workload.model.tuning.schedules =
      cached_schedules(config, workload.model, default_cache_dir(), warn);
  load_generated_kernels(workload.model, default_cache_dir(), warn);
  return args.kernels ? find_profile_mode("--kernels")(args, config, workload, samples, output)
                      : layers_of(args, config, workload, samples, output);
}

}  // namespace millrace::cli
