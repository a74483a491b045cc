// bench rule-overhead: what each exchange rule itself costs: processor time of its tasks and of its
// server, on replicas that are threads of one process and compute nothing, so that links and
// layers are free. Beside it a step of one worker on a replica's share of the batch, `bsp`, and
// what the rule's passes over vectors take at least.
#include <ATen/Parallel.h>
#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>
#include <memory>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/base/counted.h"
#include "millrace/base/document.h"
#include "millrace/base/random.h"
#include "millrace/base/text.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/planning/config/load.h"
#include "millrace/planning/rule/rule.h"
#include "millrace/runtime/train/session.h"
#include "millrace/runtime/worker/held_stage.h"
#include "millrace/tools/bench/bench.h"
#include "millrace/tools/bench/rule_cost.h"

namespace millrace::bench {
namespace {

struct OverheadContender {
  std::string text;
  std::string rule;
  Value options = Value::map();
  std::vector<RuleCosts> runs{};

  double median_of(double RuleCosts::*part) const {
    std::vector<double> values;
    for (const RuleCosts& run : runs) {
      values.push_back(run.*part);
    }
    return interpolated_median(std::move(values));
  }
  double own_s() const { return median_of(&RuleCosts::own_s); }
};

// "daso:node_size=2"
OverheadContender contender_of(const std::string& text) {
  OverheadContender contender{.text = text, .rule = text.substr(0, text.find(':'))};
  const RuleEntry& entry = find_rule(contender.rule);
  if (const std::size_t colon = text.find(':'); colon != std::string::npos) {
    Document document{.file = "--rule", .root = Value::map()};
    for (const std::string& option : split(text.substr(colon + 1), ',')) {
      apply_setting(document, "rule." + option);
    }
    contender.options = *document.root.find("rule");
  }
  settle_rule(entry, contender.options);
  return contender;
}

std::vector<OverheadContender> contenders_of(const BenchArgs& args) {
  std::vector<std::string> texts = args.rules;
  if (texts.empty()) {
    for (const RuleEntry& entry : rules()) {
      texts.push_back(entry.name);
    }
    // Which do with their defaults on one process as `bsp` does.
    texts.emplace_back("daso:node_size=2");
    texts.emplace_back("gradient-flow:density=0.1");
  }
  std::vector<OverheadContender> contenders;
  for (const std::string& text : texts) {
    contenders.push_back(contender_of(text));
  }
  return contenders;
}

at::Tensor normal_tensor(const RandomKey& key, int64_t size, double deviation,
                         at::ScalarType dtype) {
  at::Tensor tensor = at::empty({size}, at::kDouble);
  double* values = tensor.data_ptr<double>();
  for (int64_t i = 0; i < size; ++i) {
    values[i] = deviation * key.normal(static_cast<uint64_t>(i));
  }
  return tensor.to(dtype);
}

// Processor time of one pass over N elements that reads two vectors and writes one.
double pass_s(const RuleSubject& subject) {
  constexpr int kPasses = 20;
  at::Tensor to = subject.weights.clone();
  to.add_(subject.gradients.front());
  const double start_s = thread_cpu_s();
  for (int pass = 0; pass < kPasses; ++pass) {
    to.add_(subject.gradients.front());
  }
  return (thread_cpu_s() - start_s) / kPasses;
}

// An update reads gradient, velocity and weights and writes all three: two passes of three.
double least_s(const RuleCosts& costs, double one_pass_s) {
  constexpr double kPassesOfTheOptimizer = 2;
  return (kPassesOfTheOptimizer * costs.updates + costs.passes) * one_pass_s;
}

// Processor time of a step of one worker, on a replica's share of the batch.
class PlainStep {
 public:
  explicit PlainStep(const RunConfig& config) : workload_(load_workload(config)) {
    Plan plan;
    plan.workers = 1;
    plan.schedule = "1f1b";
    plan.stages = {{workload_.model.layer_names(), {0}}};
    train_ = config.train;
    train_.batch = std::max<int64_t>(1, train_.batch / kCostReplicas);
    session_ = std::make_unique<Session>(
        SessionSetup{.model = &workload_.model, .plan = plan, .policy = "", .train = train_});
  }

  const Model& model() const { return workload_.model; }
  const Stage& stage() { return session_->ranks().held(0).stage; }

  double measure() {
    const SampleOrder order(workload_.data.train->size(), train_.batch, 1);
    const int64_t steps = std::min<int64_t>(kCostSteps, order.steps_per_epoch());
    session_->train(*workload_.data.train, order, 0, 0, std::min(kCostWarmSteps, steps), {});
    const double start_s = process_cpu_s();
    session_->train(*workload_.data.train, order, 0, 0, steps, {});
    return (process_cpu_s() - start_s) / static_cast<double>(steps);
  }

 private:
  Workload workload_;
  TrainConfig train_;
  std::unique_ptr<Session> session_;
};

RuleSubject subject_of(const RunConfig& config, PlainStep& plain) {
  RuleSubject subject;
  subject.train = config.train;
  const at::ScalarType dtype = config.train.dtype == "float64" ? at::kDouble : at::kFloat;
  subject.layout = flat_layout(plain.stage());
  subject.layout.store = ParameterStore(dtype);  // rules are measured on the host
  subject.matrices = weight_matrices(plain.stage());
  subject.parameters = plain.model().num_parameters();
  const RandomKey key(config.train.seed);
  constexpr double kWeight = 0.05;
  subject.weights = normal_tensor(key.with("weights"), subject.layout.elements, kWeight, dtype);
  for (uint64_t i = 0; i < kCostReplicas; ++i) {
    subject.gradients.push_back(
        normal_tensor(key.with("gradient").with(i), subject.layout.elements, 1, dtype));
  }
  return subject;
}

void bench_config_of(const RunConfig& config, const BenchArgs& args, Output& output, Value& rows) {
  at::set_num_threads(1);
  PlainStep plain(config);
  const RuleSubject subject = subject_of(config, plain);
  std::vector<OverheadContender> contenders = contenders_of(args);
  OverheadContender bsp = contender_of("bsp");
  std::vector<double> plain_s;
  std::vector<double> passes_s;
  for (int repeat = 0; repeat < args.repeats; ++repeat) {
    plain_s.push_back(plain.measure());
    passes_s.push_back(pass_s(subject));
    bsp.runs.push_back(measure_rule(subject, bsp.rule, bsp.options));
    for (OverheadContender& contender : contenders) {
      output.progress(fmt::format("{}: run {} of {}", contender.text, repeat + 1, args.repeats));
      contender.runs.push_back(measure_rule(subject, contender.rule, contender.options));
    }
  }
  output.end_progress();

  const double step_s = interpolated_median(plain_s);
  const double one_pass_s = interpolated_median(passes_s);
  const auto elements = static_cast<double>(subject.layout.elements);
  output.text(fmt::format(
      "{}, {}, {}: a step of {} on one worker takes {}; one pass over "
      "the parameters takes {}\n",
      config.model.name, counted(subject.parameters, "parameter"),
      counted(kCostReplicas, "replica"), counted(config.train.batch / kCostReplicas, "sample"),
      format_seconds(step_s), format_seconds(one_pass_s)));
  TextTable table({"rule", "own", "of a step", "vs bsp", "ns/parameter", "update", "server",
                   "passes", "moved", "lower bound", "own / bound"});
  Value list = Value::list();
  for (const OverheadContender& contender : contenders) {
    const RuleCosts& counts = contender.runs.front();
    const double own_s = contender.own_s();
    const double bound_s = least_s(counts, one_pass_s);
    table.row({contender.text, format_seconds(own_s), fmt::format("{:.1f}%", 100 * own_s / step_s),
               fmt::format("{:.2f}x", own_s / bsp.own_s()),
               fmt::format("{:.2f}", 1e9 * own_s / elements),
               format_seconds(contender.median_of(&RuleCosts::update_s)),
               format_seconds(contender.median_of(&RuleCosts::server_s)),
               fmt::format("{:.2f}", counts.passes), fmt::format("{:.2f}", counts.moved),
               format_seconds(bound_s), fmt::format("{:.2f}x", own_s / bound_s)});
    Value row = Value::map();
    row.set("rule", Value::of(contender.text));
    Value& runs = row.set("own_s", Value::list());
    for (const RuleCosts& run : contender.runs) {
      runs.push(Value::of(run.own_s));
    }
    row.set("share_of_step", Value::of(own_s / step_s));
    row.set("to_bsp", Value::of(own_s / bsp.own_s()));
    row.set("update_s", Value::of(contender.median_of(&RuleCosts::update_s)));
    row.set("server_s", Value::of(contender.median_of(&RuleCosts::server_s)));
    row.set("passes", Value::of(counts.passes));
    row.set("moved", Value::of(counts.moved));
    row.set("least_s", Value::of(bound_s));
    list.push(row);
  }
  output.text(table.str());
  Value result = Value::map();
  result.set("model", Value::of(config.model.name));
  result.set("parameters", Value::of(subject.parameters));
  result.set("plain_step_s", Value::of(step_s));
  result.set("pass_s", Value::of(one_pass_s));
  result.set("rules", std::move(list));
  rows.push(std::move(result));
}

}  // namespace

void bench_rule_overhead(const BenchArgs& args, Output& output, Value& answer) {
  Value rows = Value::list();
  if (!args.config.empty()) {
    bench_config_of(read_run_config(args.config, args.set), args, output, rows);
  }
  const std::vector<std::string> models =
      args.models.empty() ? std::vector<std::string>{"lenet", "mlp"} : args.models;
  for (const std::string& model : models) {
    if (args.config.empty()) {
      bench_config_of(bench_config(model), args, output, rows);
    }
  }
  output.text(
      "CPU time per replica and step; replicas are threads of one process and run no forward or "
      "backward\n"
      "passes: the rule's passes over all parameters; moved: parameters sent or reduced\n");
  answer.set("models", std::move(rows));
}

}  // namespace millrace::bench
