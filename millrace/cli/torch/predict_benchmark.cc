#include "millrace/cli/torch/predict_benchmark.h"

#include <ATen/ops/arange.h>
#include <fmt/format.h>

#include <cstdint>
#include <numeric>
#include <string>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/median.h"
#include "millrace/base/rate.h"
#include "millrace/base/text.h"

namespace millrace::cli {
namespace {

// The first calls compile the layers and allocate their buffers.
constexpr int kPredictWarmupCalls = 3;

// Inputs without the batch dimension stay as they are.
std::vector<at::Tensor> repeated_samples(const std::vector<at::Tensor>& inputs, int64_t batch) {
  const int64_t samples = inputs.front().size(0);
  const at::Tensor rows = at::arange(batch, at::TensorOptions(at::kLong)).remainder(samples);
  std::vector<at::Tensor> repeated;
  for (const at::Tensor& input : inputs) {
    const bool batched = input.dim() > 0 && input.size(0) == samples;
    repeated.push_back(batched ? input.index_select(0, rows) : input);
  }
  return repeated;
}

std::vector<double> time_predictions(const PredictCall& predict,
                                     const std::vector<at::Tensor>& batch, int repeats) {
  std::vector<double> seconds;
  for (int call = -kPredictWarmupCalls; call < repeats; ++call) {
    const double start_s = monotonic_s();
    predict(batch);
    if (call >= 0) {
      seconds.push_back(monotonic_s() - start_s);
    }
  }
  return seconds;
}

}  // namespace

void benchmark_predict(const PredictCall& predict, const std::vector<at::Tensor>& inputs,
                       const PredictArgs& args, Output& output) {
  TextTable table({"batch", "median latency", "95% latency", "99% latency", "samples/s"});
  Value rows = Value::list();
  for (const int batch : args.batches) {
    const std::vector<double> seconds =
        time_predictions(predict, repeated_samples(inputs, batch), args.repeats);
    const double mean_s = std::accumulate(seconds.begin(), seconds.end(), 0.0) / args.repeats;
    const double p50_s = median(seconds);
    const double p95_s = quantile(seconds, 0.95);
    const double p99_s = quantile(seconds, 0.99);
    table.row({std::to_string(batch), format_seconds(p50_s), format_seconds(p95_s),
               format_seconds(p99_s), format_rate(batch / mean_s)});
    Value row = Value::map();
    row.set("batch", Value::of(batch));
    row.set("mean_s", Value::of(mean_s));
    row.set("p50_s", Value::of(p50_s));
    row.set("p95_s", Value::of(p95_s));
    row.set("p99_s", Value::of(p99_s));
    row.set("samples_per_s", Value::of(batch / mean_s));
    rows.push(std::move(row));
  }
  Value document = Value::map();
  document.set("repeats", Value::of(args.repeats));
  document.set("benchmark", std::move(rows));
  output.document(document);
  output.text(fmt::format("measured on one thread; calls per batch size: {}\n\n{}", args.repeats,
                          table.str()));
}

}  // namespace millrace::cli
