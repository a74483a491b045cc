// bench lstm: the optimizations of kernels/lstm.h, added one by one as in the paper's table.
#include <ATen/ops/full.h>
#include <fmt/format.h>

#include <algorithm>
#include <charconv>

#include "millrace/base/clock.h"
#include "millrace/base/heap.h"
#include "millrace/base/text.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/kernels/random_lstm.h"
#include "millrace/tools/bench/bench.h"

namespace millrace::bench {
namespace {

using kernels::LstmOptions;

struct LstmRequest {
  kernels::LstmSize size{.layers = 4, .steps = 100, .batch = 16, .hidden = 128};
  LstmOptions options = {};
};

// A key of --set, and either its number or its flag.
struct LstmKey {
  const char* name;
  int64_t* number = nullptr;
  bool* flag = nullptr;
  int64_t most = 1 << 16;
};

std::vector<LstmKey> lstm_keys(LstmRequest& request) {
  LstmOptions& options = request.options;
  return {{.name = "lstm.layers", .number = &request.size.layers, .most = 64},
          {.name = "lstm.steps", .number = &request.size.steps},
          {.name = "lstm.batch", .number = &request.size.batch},
          {.name = "lstm.hidden", .number = &request.size.hidden},
          {.name = "lstm.stack_gates", .flag = &options.stack_gates},
          {.name = "lstm.input_thread", .flag = &options.input_thread},
          {.name = "lstm.fuse_pointwise", .flag = &options.fuse_pointwise},
          {.name = "lstm.pack_weights", .flag = &options.pack_weights},
          {.name = "lstm.input_steps", .number = &options.input_steps},
          {.name = "lstm.wavefront_threads", .number = &options.wavefront_threads, .most = 64},
          {.name = "lstm.batch_weight_gradients", .flag = &options.batch_weight_gradients}};
}

void set_lstm_key(const LstmKey& key, const std::string& value) {
  const auto refusal = [&](const std::string& expected) {
    return Error(ErrorCode::kInvalidArgument, fmt::format("--set {}: expected {}, found {}",
                                                          key.name, expected, in_quotes(value)));
  };
  if (key.flag != nullptr) {
    if (value != "true" && value != "false") {
      throw refusal("true or false");
    }
    *key.flag = value == "true";
    return;
  }
  const char* last = value.data() + value.size();
  const auto [end, error] = std::from_chars(value.data(), last, *key.number);
  if (error != std::errc() || end != last || *key.number < 1 || *key.number > key.most) {
    throw refusal(fmt::format("an integer from 1 to {}", key.most));
  }
}

void check_lstm_bytes(const kernels::LstmSize& size) {
  constexpr double kMostBytes = 4e9;
  // Weights and activations, and as much again for their gradients.
  const double bytes = 2.0 * sizeof(float) * static_cast<double>(size.layers * size.hidden) *
                       static_cast<double>(8 * size.hidden + 6 * size.steps * size.batch);
  if (bytes > kMostBytes) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("this LSTM needs {}, and the limit is {}; lower lstm.layers, "
                            "lstm.steps, lstm.batch or lstm.hidden",
                            format_bytes(bytes), format_bytes(kMostBytes)));
  }
}

LstmRequest read_lstm_request(const std::vector<std::string>& settings) {
  LstmRequest request;
  const std::vector<LstmKey> keys = lstm_keys(request);
  std::vector<std::string> names;
  for (const LstmKey& key : keys) {
    names.emplace_back(key.name);
  }
  for (const std::string& setting : settings) {
    const std::string name = setting.substr(0, setting.find('='));
    const auto found = std::ranges::find(names, name);
    if (found == names.end()) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("--set: unknown key {}; available: {}{}", in_quotes(name),
                              join(names, ", "), did_you_mean(name, names)));
    }
    set_lstm_key(keys[found - names.begin()],
                 setting.substr(std::min(name.size() + 1, setting.size())));
  }
  request.size.inputs = request.size.hidden;
  check_lstm_bytes(request.size);
  return request;
}

struct LstmRow {
  const char* name;
  LstmOptions options;
  int64_t products = 0;  // of a forward pass
  std::vector<double> forward_s = {};
  std::vector<double> backward_s = {};  // with the weight gradients
};

// The rows that the ratios compare.
enum LstmRowIndex { kLstmBaseline = 0, kLstmOneThread = 8, kLstmUnbatched, kLstmWavefront };

std::vector<LstmRow> lstm_rows(const LstmOptions& chosen) {
  LstmOptions options = LstmOptions::baseline();
  std::vector<LstmRow> rows = {{"baseline", options}};
  const auto add = [&](const char* name, auto LstmOptions::*option, auto value) {
    options.*option = value;
    rows.push_back({name, options});
  };
  add("+ stacked gates", &LstmOptions::stack_gates, true);
  add("+ input thread", &LstmOptions::input_thread, true);
  add("+ fused pointwise", &LstmOptions::fuse_pointwise, true);
  add("+ packed weights", &LstmOptions::pack_weights, true);
  add("+ 2 steps per input product", &LstmOptions::input_steps, 2);
  add("+ wavefront", &LstmOptions::wavefront_threads, 2);
  add("+ batched weight gradients", &LstmOptions::batch_weight_gradients, true);
  rows.push_back({"training's setting", {}});
  rows.push_back({"training's, weight gradients per step", {.batch_weight_gradients = false}});
  rows.push_back({"training's, wavefront of 6 steps", {.input_steps = 6, .wavefront_threads = 2}});
  if (chosen != LstmOptions()) {
    rows.push_back({"training's, with --set", chosen});
  }
  return rows;
}

void time_lstm_row(kernels::Lstm& lstm, LstmRow& row) {
  lstm.options = row.options;
  const double start_s = monotonic_s();
  row.products = kernels::lstm_forward(lstm);
  const double middle_s = monotonic_s();
  kernels::lstm_backward(lstm);
  kernels::lstm_weight_gradients(lstm);
  row.backward_s.push_back(monotonic_s() - middle_s);
  row.forward_s.push_back(middle_s - start_s);
}

// The paper's baseline calls a library for each of the eight products, and a separate kernel for
// each bias, sum and activation. Returns the time of that forward pass in libtorch's operators.
double time_library_lstm(const kernels::LstmSize& size) {
  const double scale = 1.0 / static_cast<double>(size.hidden);
  const std::vector<at::Tensor> weights =
      at::full({8 * size.layers, size.hidden, size.hidden}, scale, at::kFloat)
          .transpose(1, 2)
          .unbind();
  const at::Tensor bias = at::full({size.hidden}, scale, at::kFloat);
  std::vector<at::Tensor> sequence =
      at::full({size.steps, size.batch, size.hidden}, 0.5, at::kFloat).unbind();
  const at::Tensor initial = sequence.front();
  const double start_s = monotonic_s();
  for (int64_t layer = 0; layer < size.layers; ++layer) {
    at::Tensor state = initial;
    at::Tensor cell = initial;
    for (at::Tensor& x : sequence) {
      const auto gate = [&](int64_t g) -> at::Tensor {
        return x.mm(weights[8 * layer + g])
            .add_(state.mm(weights[8 * layer + 4 + g]))
            .add_(bias)
            .add_(bias);
      };
      cell = gate(1).sigmoid_().mul_(cell).add_(gate(0).sigmoid_().mul_(gate(2).tanh_()));
      state = gate(3).sigmoid_().mul_(cell.tanh());
      x = state;
    }
  }
  return monotonic_s() - start_s;
}

void report_lstm_rows(const kernels::LstmSize& size, const std::vector<LstmRow>& rows,
                      Output& output, Value& answer) {
  TextTable table({"setting", "threads", "products per step", "forward ms", "speedup",
                   "backward ms", "speedup"});
  Value settings = Value::list();
  for (const LstmRow& row : rows) {
    const int64_t threads =
        std::min(row.options.wavefront_threads, size.layers) * (row.options.input_thread ? 2 : 1);
    const double products =
        static_cast<double>(row.products) / static_cast<double>(size.layers * size.steps);
    const double forward_s = interpolated_median(row.forward_s);
    const double backward_s = interpolated_median(row.backward_s);
    table.row(
        {row.name, fmt::format("{}", threads), fmt::format("{:.2f}", products),
         fmt::format("{:.1f}", 1e3 * forward_s),
         fmt::format("{:.2f}x", interpolated_median(rows[kLstmBaseline].forward_s) / forward_s),
         fmt::format("{:.1f}", 1e3 * backward_s),
         fmt::format("{:.2f}x", interpolated_median(rows[kLstmBaseline].backward_s) / backward_s)});
    Value setting = Value::map();
    setting.set("setting", Value::of(row.name));
    setting.set("threads", Value::of(threads));
    setting.set("products_per_step", Value::of(products));
    setting.set("forward_s", Value::of(forward_s));
    setting.set("backward_s", Value::of(backward_s));
    settings.push(setting);
  }
  output.text(table.str());
  answer.set("settings", settings);
}

void report_lstm_ratios(const std::vector<LstmRow>& rows, double library_s, Output& output,
                        Value& answer) {
  const auto report = [&](const char* key, const char* text, double ratio, double target) {
    output.text(fmt::format("{}: {:.2f}x (target {:.1f}x)\n", text, ratio, target));
    answer.set(key, Value::of(ratio));
  };
  const double forward_s = interpolated_median(rows[kLstmOneThread].forward_s);
  report("one_thread_speedup", "training's setting against the baseline, forward",
         interpolated_median(rows[kLstmBaseline].forward_s) / forward_s, 2);
  report("library_speedup", "the same against the baseline in libtorch's operators",
         library_s / forward_s, 2);
  report("wavefront_speedup", "wavefront on two threads against one thread, forward",
         forward_s / interpolated_median(rows[kLstmWavefront].forward_s), 1.3);
  report("weight_gradient_speedup", "batched weight gradients, whole backward pass",
         interpolated_median(rows[kLstmUnbatched].backward_s) /
             interpolated_median(rows[kLstmOneThread].backward_s),
         1.2);
}

}  // namespace

void bench_lstm(const BenchArgs& args, Output& output, Value& answer) {
  const LstmRequest request = read_lstm_request(args.set);
  const kernels::LstmSize& size = request.size;
  keep_freed_memory();  // as training does
  kernels::RandomLstm lstm(size, /*seed=*/1);
  output.text(fmt::format("layers {}, hidden {}, batch {}, steps {}; {}\n", size.layers,
                          size.hidden, size.batch, size.steps, kernels::name_of(lstm.set)));
  LstmRow warm_up{"", {}};
  time_lstm_row(lstm, warm_up);
  set_intra_op_threads(1);
  time_library_lstm(size);
  std::vector<double> library_s;
  std::vector<LstmRow> rows = lstm_rows(request.options);
  for (int repeat = 1; repeat <= args.repeats; ++repeat) {
    output.progress(fmt::format("run {} of {}", repeat, args.repeats));
    for (LstmRow& row : rows) {
      time_lstm_row(lstm, row);
    }
    library_s.push_back(time_library_lstm(size));
  }
  report_lstm_rows(size, rows, output, answer);
  report_lstm_ratios(rows, interpolated_median(library_s), output, answer);
}

}  // namespace millrace::bench
