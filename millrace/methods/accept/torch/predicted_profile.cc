// millrace profile --predict: a profile whose times a learned model predicts, refined by some
// layers that are measured here or by the stages of a run. One untimed pass through the model
// counts its bytes.
#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <numeric>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/cli/torch/profile_modes.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/methods/accept/device_fit.h"
#include "millrace/methods/accept/latency_model.h"
#include "millrace/methods/accept/observe_run.h"
#include "millrace/planning/config/catalog.h"
#include "millrace/runtime/profiler/measure_cluster.h"
#include "millrace/runtime/profiler/measure_layer.h"
#include "millrace/runtime/profiler/profile_model.h"

namespace millrace::cli {
namespace {

constexpr double kSecondsALayer = 0.1;

// Layers that can be measured on their own, the longest by prediction first, at most `most`.
std::vector<std::size_t> longest_layers(const Profile& profile, const Model& model, int most) {
  std::vector<std::size_t> layers(profile.layers.size());
  std::iota(layers.begin(), layers.end(), 0U);
  layers.erase(std::remove_if(layers.begin(), layers.end(),
                              [&](std::size_t l) { return !model.layers[l]->borrowed().empty(); }),
               layers.end());
  std::stable_sort(layers.begin(), layers.end(), [&](std::size_t a, std::size_t b) {
    return profile.layers[a].compute_s() > profile.layers[b].compute_s();
  });
  layers.resize(std::min(layers.size(), static_cast<std::size_t>(most)));
  return layers;
}

LayerProfile measure_of(Workload& workload, std::size_t l, const TensorSpecs& outputs,
                        int64_t samples) {
  LayerAlone alone;
  const std::vector<int> from = workload.model.inputs_of(static_cast<int>(l));
  alone.input = from.front() == kModelInput ? workload.model.input
                                            : outputs[static_cast<std::size_t>(from.front())];
  alone.num_inputs = static_cast<int>(from.size());
  alone.values = workload.data.train->num_classes();
  alone.samples = samples;
  alone.layer = std::move(workload.model.layers[l]);
  return measure_layer(std::move(alone), kSecondsALayer);
}

// Takes layers out of the workload's model.
void observe_layers(const Profile& profile, Workload& workload, const ProfileArgs& args,
                    DeviceFit& fit, Output& output) {
  const TensorSpecs outputs = check_model(workload.model);
  const int64_t samples = profile.samples_per_microbatch;
  const std::vector<std::size_t> chosen = longest_layers(profile, workload.model, args.observe);
  for (const std::size_t l : chosen) {
    output.progress(fmt::format("observing layer {}", profile.layers[l].name));
    const LayerProfile measured = measure_of(workload, l, outputs, samples);
    const LayerProfile& predicted = profile.layers[l];
    for (const LayerPass pass : kLayerPasses) {
      if (seconds_of(predicted, pass) > 0 && seconds_of(measured, pass) > 0) {
        fit.observe(predicted, samples, pass, seconds_of(predicted, pass),
                    seconds_of(measured, pass));
      }
    }
  }
  output.end_progress();
  output.text(fmt::format("{} of {} observed\n", counted(fit.num_observations(), "time"),
                          counted(std::ssize(chosen), "layer")));
}

void observe_folder(const Profile& profile, const std::string& run_dir, DeviceFit& fit,
                    Output& output) {
  const auto document_of = [&](const char* file) {
    return read_document((std::filesystem::path(run_dir) / file).string());
  };
  const Plan plan = plan_from(document_of(kPlanFile));
  const int64_t samples = profile_from(document_of(kProfileFile)).samples_per_microbatch;
  if (samples != profile.samples_per_microbatch) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("--observe-run {}: the run's microbatch has {}, the profile's "
                    "{}; give --samples {}",
                    run_dir, counted(samples, "sample"), profile.samples_per_microbatch, samples));
  }
  const int observed =
      observe_stages(fit, profile, measured_stages(plan, trace_from(document_of(kTraceFile))));
  output.text(fmt::format("{} of {} observed in {}\n", counted(observed, "time"),
                          counted(plan.num_stages(), "stage"), run_dir));
}

}  // namespace

int predict_with_latency_model(const ProfileArgs& args, const RunConfig& config, Workload& workload,
                               int64_t samples, Output& output) {
  if (args.observe > 0 && config.train.device != "cpu") {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("--observe times layers on the host's cores, and the run's device is "
                            "`{}`; use --observe-run, or profile without --predict",
                            config.train.device));
  }
  const LatencyModel model = latency_model_from(read_document(args.predict));
  ProfileRequest request;
  request.model = &workload.model;
  request.dataset = workload.data.train.get();
  request.samples = samples;
  request.train = config.train;
  request.train.device = "cpu";  // bytes are the same everywhere
  request.machine = model.machine;
  request.timed = false;
  std::vector<std::string> unknown;
  Profile profile = with_predicted_latencies(profile_model(request), model, &unknown);
  DeviceFit fit;
  if (args.observe > 0) {
    observe_layers(profile, workload, args, fit, output);
  }
  if (!args.observe_run.empty()) {
    observe_folder(profile, args.observe_run, fit, output);
  }
  if (fit.num_observations() > 0) {
    profile = with_fitted_latencies(std::move(profile), fit);
    profile.machine = machine_name();
  }
  write_file_atomically(args.output, to_json(to_value(profile)) + "\n");
  output.document(to_value(profile));
  TextTable table({"layer", "kind", "forward", "input grad", "weight grad", "update"});
  double total_s = 0;
  for (const LayerProfile& layer : profile.layers) {
    total_s += layer.compute_s() + layer.update_s;
    table.row({layer.name, layer.kind, format_seconds(layer.forward_s),
               format_seconds(layer.input_gradient_s), format_seconds(layer.weight_gradient_s),
               format_seconds(layer.update_s)});
  }
  output.text(table.str());
  if (!unknown.empty()) {
    output.text(
        fmt::format("the latency model was not trained on these layer kinds, so their times are "
                    "rough estimates: {}\n",
                    join(unknown, ", ")));
  }
  output.text(fmt::format(
      "{} per pass over {}, predicted from {} on {}; written to {}\n", format_seconds(total_s),
      counted(profile.samples_per_microbatch, "sample"), counted(model.num_layers, "layer"),
      model.machine.empty() ? "an unknown machine" : model.machine, args.output));
  return 0;
}

}  // namespace millrace::cli
