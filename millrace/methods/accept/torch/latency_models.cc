#include "millrace/methods/accept/torch/latency_models.h"

#include <fmt/format.h>

#include <utility>

#include "millrace/base/text.h"
#include "millrace/methods/accept/latency_checks.h"
#include "millrace/runtime/profiler/profile_model.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace::bench {
namespace {

constexpr int kStages[] = {2, 4};
constexpr int64_t kSamples = 32;

// Their data and, where the full size would take minutes, a small width.
RunConfig config_of(const std::string& model) {
  RunConfig config = bench_config(model);
  if (model == "resnet18") {
    config.model.options.set("width", Value::of(16));
  }
  if (model == "gpt" || model == "lstm_lm") {
    config.data.name = "text";
    config.data.options = Value::map();
  }
  return config;
}

double seconds_of(const Profile& profile) {
  double sum = 0;
  for (const LayerProfile& layer : profile.layers) {
    sum += layer.compute_s();
  }
  return sum;
}

// Every layer as long as it has FLOPs, in proportion: what is to be beaten.
Profile by_flops(Profile profile) {
  for (LayerProfile& layer : profile.layers) {
    layer.forward_s = 1e-12 * layer.forward_flops;
    layer.input_gradient_s = 1e-12 * layer.input_gradient_flops;
    layer.weight_gradient_s = 1e-12 * layer.weight_gradient_flops;
  }
  return profile;
}

}  // namespace

void show_models(const BenchArgs& args, const LatencyModel& latencies, Output& output,
                 Value& answer) {
  TextTable table({"model", "layers", "measured", "predicted", "2 stages: above optimum",
                   "by FLOPs", "4 stages", "by FLOPs"});
  Value list = Value::list();
  for (const std::string& name : args.models) {
    output.progress(fmt::format("measuring {}", name));
    const RunConfig config = config_of(name);
    const Workload workload = load_workload(config);
    ProfileRequest request;
    request.model = &workload.model;
    request.dataset = workload.data.train.get();
    request.samples = kSamples;
    request.train = config.train;
    request.peak = false;
    const Profile measured = profile_model(request);
    const Profile predicted = with_predicted_latencies(measured, latencies);
    const Profile flops = by_flops(measured);
    std::vector<std::string> row = {
        name, format_count(static_cast<int64_t>(measured.layers.size())),
        format_seconds(seconds_of(measured)), format_seconds(seconds_of(predicted))};
    Value item = Value::map();
    item.set("model", Value::of(name));
    item.set("samples", Value::of(kSamples));
    item.set("measured_s", Value::of(seconds_of(measured)));
    item.set("predicted_s", Value::of(seconds_of(predicted)));
    for (const int stages : kStages) {
      const double excess = cut_excess(predicted, measured, stages);
      const double flops_excess = cut_excess(flops, measured, stages);
      row.push_back(fmt::format("{:.1f}%", 100 * excess));
      row.push_back(fmt::format("{:.1f}%", 100 * flops_excess));
      item.set(fmt::format("excess_{}_stages", stages), Value::of(excess));
      item.set(fmt::format("flops_excess_{}_stages", stages), Value::of(flops_excess));
    }
    table.row(row);
    list.push(std::move(item));
  }
  output.end_progress();
  output.text(table.str());
  answer.set("models", std::move(list));
}

}  // namespace millrace::bench
