// Full-graph methods through the training loop, against one worker and against counted bytes.
#include <ATen/ops/equal.h>
#include <ATen/ops/tensor.h>
#include <dlfcn.h>
#include <fmt/format.h>
#include <gmock/gmock.h>
#include <malloc.h>
#include <unistd.h>

#include <algorithm>
#include <any>
#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <functional>
#include <memory>
#include <numeric>
#include <set>

#include "millrace/api/saved_run.h"
#include "millrace/api/trainer.h"
#include "millrace/methods/gnn/torch/prepare/graph_config.h"
#include "millrace/methods/gnn/torch/prepare/graph_release.h"
#include "millrace/methods/gnn/torch/runtime/graph_mode.h"
#include "millrace/planning/config/parse.h"
#include "millrace/runtime/train/loop/training_loop.h"
#include "tests/base/caught.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/tiny.h"
#if __has_include(<gloo/context.h>)
#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "tests/comm/joined/joined_testing.h"
#endif

namespace millrace {
namespace {

using ::testing::Contains;
using ::testing::DoubleNear;
using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::Not;
using ::testing::Pointwise;

constexpr int64_t kGraphNodes = 96;
constexpr int64_t kGraphRowBytes = 8 * 8;  // the width in float64
constexpr double kGraphRounding = 1e-9;    // float64 sums in another order

struct GraphCase {
  GraphMethod method = GraphMethod::kPartition;
  int partitions = 1;
  int groups = 1;
  int chunks = 1;
  HaloSmoothing smoothing = HaloSmoothing::kNothing;
};

constexpr GraphCase kTwoPartitions{.partitions = 2};
constexpr GraphCase kPipeGcnCase{
    .method = GraphMethod::kPipeGcn, .partitions = 3, .smoothing = HaloSmoothing::kBoth};
constexpr GraphCase kGnnPipeCase{.method = GraphMethod::kGnnPipe, .groups = 2, .chunks = 3};
constexpr GraphCase kHybridCase{
    .method = GraphMethod::kGnnPipe, .partitions = 2, .groups = 2, .chunks = 3};

RunConfig graph_config(const std::string& model, const std::vector<std::string>& settings = {}) {
  Document document = parse_toml(fmt::format(R"(
[model]
name = "{}"
layers = {}
width = 8
[data]
name = "communities"
nodes = {}
classes = 4
degree = 4
features = 5
[train]
optimizer = "sgd"
momentum = 0.9
lr = 0.1
epochs = 5
dtype = "float64"
)",
                                             model, model == "gcnii" ? 4 : 3, kGraphNodes),
                                 "run.toml");
  for (const std::string& setting : settings) {
    apply_setting(document, setting);
  }
  return run_config_from(document);
}

// Without profiling: the groups get equal numbers of stages.
ResolvedRun graph_run(RunConfig config, const GraphCase& layout,
                      const std::shared_ptr<Workload>& workload = nullptr) {
  ResolvedRun run;
  run.workload = workload != nullptr ? workload : std::make_shared<Workload>(load_workload(config));
  settle_graph_config(config, *run.workload);
  run.config = config;
  Plan& plan = run.plan;
  plan.schedule = kGraphSchedule;
  plan.microbatches = layout.chunks;
  plan.workers = layout.groups * layout.partitions;
  set_graph_plan(plan, {.method = layout.method, .smoothing = layout.smoothing, .gamma = 0.5});
  for (const LayerPtr& layer : run.model().layers) {
    if (plan.stages.empty() || layer->hop() >= 0) {
      plan.stages.emplace_back();
    }
    plan.stages.back().layers.push_back(layer->name());
  }
  for (int stage = 0; stage < plan.num_stages(); ++stage) {
    std::vector<int>& ranks = plan.stages[static_cast<std::size_t>(stage)].ranks;
    ranks.resize(static_cast<std::size_t>(layout.partitions));
    std::iota(ranks.begin(), ranks.end(),
              stage * layout.groups / plan.num_stages() * layout.partitions);
  }
  run.prepared_data = std::make_shared<const gnn::Division>(gnn::divide(
      gnn::graph_of(*run.data().train)->neighbours, layout.partitions, layout.chunks, 1));
  return run;
}

std::shared_ptr<const gnn::Division> division_in(const ResolvedRun& run) {
  return std::any_cast<std::shared_ptr<const gnn::Division>>(run.prepared_data);
}

// Pairs of a node and another partition in which it has a neighbour.
int64_t count_halo_rows(const ResolvedRun& run) {
  const gnn::Adjacency& edges = gnn::graph_of(*run.data().train)->neighbours;
  int64_t rows = 0;
  for (gnn::Node node = 0; node < edges.num_rows(); ++node) {
    std::set<int> partitions = {division_in(run)->partition(node)};
    for (const gnn::Node other : edges.row(node)) {
      partitions.insert(division_in(run)->partition(other));
    }
    rows += std::ssize(partitions) - 1;
  }
  return rows;
}

struct GraphOutcome {
  std::vector<StepEvent> steps;
  std::vector<double> losses;
  std::vector<EvalEvent> evaluations;
  std::vector<int64_t> saved_steps;
  std::vector<std::string> notes;  // of the resume
  std::map<std::string, at::Tensor> state;
  at::Tensor predicted;  // for nodes 95, 0, 40 and 0
  Trace trace;

  int64_t bytes_per_step(ActionKind kind) const {
    int64_t bytes = 0;
    for (const RankTrace& rank : trace.ranks) {
      for (const TraceEvent& event : rank.events) {
        bytes += event.action.kind == kind ? event.bytes : 0;
      }
    }
    return bytes / std::ssize(steps);
  }
};

void expect_same_training(const GraphOutcome& found, const GraphOutcome& expected) {
  EXPECT_THAT(found.losses, Pointwise(DoubleNear(kGraphRounding), expected.losses));
  const EvalEvent& own = found.evaluations.at(0);
  const EvalEvent& other = expected.evaluations.at(0);
  EXPECT_NEAR(own.loss, other.loss, kGraphRounding);
  EXPECT_EQ(own.correct, other.correct);
  EXPECT_NEAR(own.validation.value().loss, other.validation.value().loss, kGraphRounding);
  EXPECT_LE(testing::max_difference(found.predicted, expected.predicted), kGraphRounding);
}

// Allocated and not yet freed, by all threads.
double heap_bytes_in_use() {
  // The address sanitizer replaces malloc and keeps its own count.
  if (void* count = ::dlsym(RTLD_DEFAULT, "__sanitizer_get_current_allocated_bytes")) {
    return static_cast<double>(reinterpret_cast<std::size_t (*)()>(count)());
  }
  const struct mallinfo2 heap = ::mallinfo2();
  return static_cast<double>(heap.uordblks + heap.hblkhd);
}

// How many copies of the graph's adjacency the bytes that `held_bytes` counts amount to. It
// compares two graphs that differ only in their edges. A copy has about 3 MB, and nothing else
// grows much.
double adjacency_copies(const std::function<double(const RunConfig&)>& held_bytes,
                        std::vector<std::string> settings) {
  settings.insert(settings.end(), {"data.nodes=4000", "data.community_size=1000", "data.mixing=0.5",
                                   "train.epochs=1", "data.degree=10"});
  const RunConfig sparse = graph_config("gcn", settings);
  settings.back() = "data.degree=200";
  const RunConfig dense = graph_config("gcn", settings);
  const auto adjacency_bytes = [](const RunConfig& config) {
    return static_cast<double>(gnn::graph_of(*make_data(config).train)->neighbours.columns.size() *
                               sizeof(gnn::Node));
  };
  held_bytes(sparse);  // libraries allocate on first use
  const double difference = held_bytes(dense) - held_bytes(sparse);
  return difference / (adjacency_bytes(dense) - adjacency_bytes(sparse));
}

class GraphTraining : public ::testing::Test {
 protected:
  void TearDown() override { std::filesystem::remove_all(dir_); }

  GraphOutcome train(const ResolvedRun& run, const std::string& name = "run",
                     const std::string& resume = "", World* world = nullptr) const {
    GraphOutcome outcome;
    const Callback callback{
        .on_step =
            [&outcome](const StepEvent& event) {
              outcome.steps.push_back(event);
              outcome.losses.push_back(event.loss);
            },
        .on_eval = [&outcome](const EvalEvent& event) { outcome.evaluations.push_back(event); },
        .on_checkpoint =
            [&outcome](const CheckpointEvent& event) {
              outcome.saved_steps.push_back(event.step);
            }};
    TrainingLoop loop(run, world, callback);
    if (!resume.empty()) {
      outcome.notes = loop.resume(*find_resume_point(world, dir_ + "/" + resume, true));
    }
    if (world == nullptr || world->leads()) {
      std::filesystem::remove_all(dir_ + "/" + name);
    }
    outcome.trace = loop.fit(dir_ + "/" + name).measured;
    outcome.state = testing::state_of(loop.session());
    outcome.predicted =
        dynamic_cast<GraphMode&>(loop.session().data_mode())
            .predict_nodes(at::tensor(std::vector<int64_t>{95, 0, 40, 0}, at::kLong));
    return outcome;
  }

  const std::string dir_ =
      (std::filesystem::temp_directory_path() / fmt::format("millrace-graph-{}", ::getpid()))
          .string();
};

TEST_F(GraphTraining, PartitionsTrainAsOneWorker) {
  for (const char* model : {"gcn", "graphsage", "gat", "gcnii"}) {
    const GraphOutcome expected = train(graph_run(graph_config(model), {}));
    ASSERT_EQ(expected.losses.size(), 5U);
    for (const GraphCase& layout :
         {kTwoPartitions, GraphCase{.partitions = 4},
          GraphCase{.method = GraphMethod::kGnnPipe, .partitions = 2, .groups = 2}}) {
      SCOPED_TRACE(fmt::format("{} on {} x {}", model, layout.groups, layout.partitions));
      expect_same_training(train(graph_run(graph_config(model), layout)), expected);
    }
  }
}

TEST_F(GraphTraining, TheHybridTrainsAsGnnPipeOnJoinedChunks) {
  const ResolvedRun hybrid = graph_run(graph_config("gcnii"), kHybridCase);
  gnn::Division joined{1, kHybridCase.chunks, division_in(hybrid)->part};
  for (int32_t& part : joined.part) {
    part %= kHybridCase.chunks;
  }
  ResolvedRun plain = graph_run(graph_config("gcnii"), kGnnPipeCase);
  plain.prepared_data = std::make_shared<const gnn::Division>(joined);
  expect_same_training(train(hybrid), train(plain));
}

// Dropout makes each step's halo rows a noisy sample, so their average is closer to the next
// step's.
TEST_F(GraphTraining, SmoothingLowersTheErrorOfStaleGradients) {
  const auto last_update = [this](const GraphCase& layout) {
    const auto state_after = [&](int steps) {
      const RunConfig config =
          graph_config("graphsage", {"model.dropout=0.5", "data.mixing=0.5", "train.momentum=0",
                                     "train.lr=1e-6", fmt::format("train.epochs={}", steps)});
      return train(graph_run(config, layout)).state;
    };
    std::map<std::string, at::Tensor> update = state_after(20);
    for (const auto& [name, before] : state_after(19)) {
      update.at(name) = update.at(name).sub(before);
    }
    return update;
  };
  const std::map<std::string, at::Tensor> exact = last_update({});
  const auto squared_error = [&](HaloSmoothing smoothing) {
    const auto stale =
        last_update({.method = GraphMethod::kPipeGcn, .partitions = 3, .smoothing = smoothing});
    double sum = 0;
    for (const auto& [name, update] : exact) {
      sum += stale.at(name).sub(update).square().sum().item<double>();
    }
    return sum;
  };
  EXPECT_LT(squared_error(HaloSmoothing::kBoth), 0.9 * squared_error(HaloSmoothing::kNothing));
}

// With constant weights, each step makes the stale inputs of one more layer exact.
TEST_F(GraphTraining, StaleRowsCatchUpAndEvaluationIsExact) {
  RunConfig config = graph_config("graphsage", {"model.dropout=0", "data.mixing=0.5"});
  config.train.lr = 1e-300;
  const GraphOutcome exact = train(graph_run(config, {}));
  for (const GraphCase& layout :
       {GraphCase{.method = GraphMethod::kPipeGcn, .partitions = 3}, kGnnPipeCase, kHybridCase}) {
    config.train.eval_every_epochs = 1;
    const GraphOutcome stale = train(graph_run(config, layout));
    EXPECT_GT(std::abs(stale.losses.at(0) - exact.losses.at(0)), 1e-6);
    EXPECT_GT(std::abs(stale.losses.at(1) - exact.losses.at(1)), kGraphRounding);
    EXPECT_NEAR(stale.losses.at(2), exact.losses.at(2), kGraphRounding);
    EXPECT_NEAR(stale.evaluations.at(0).loss, exact.evaluations.at(0).loss, kGraphRounding);
  }
}

TEST_F(GraphTraining, EvaluationsAndCheckpointsDoNotChangeTraining) {
  const RunConfig often =
      graph_config("gcn", {"train.eval_every_epochs=2", "train.checkpoint_every_epochs=3"});
  for (const GraphCase& layout : {kPipeGcnCase, kHybridCase}) {
    const GraphOutcome found = train(graph_run(often, layout));
    EXPECT_EQ(found.losses, train(graph_run(graph_config("gcn"), layout)).losses);
    EXPECT_THAT(found.saved_steps, ElementsAre(3, 5));
    std::vector<int64_t> evaluated;
    for (const EvalEvent& event : found.evaluations) {
      evaluated.push_back(event.epoch);
    }
    EXPECT_THAT(evaluated, ElementsAre(2, 4, 5));
    for (const StepEvent& event : found.steps) {
      EXPECT_EQ(event.epoch, event.step - 1);
      EXPECT_EQ(event.step_in_epoch, 1);
    }
  }
}

TEST_F(GraphTraining, RecomputationChangesNoBit) {
  ResolvedRun run = graph_run(graph_config("gcnii"), kHybridCase);
  const std::vector<double> expected = train(run).losses;
  for (const Recompute recompute : {Recompute::kStage, Recompute::kLayer}) {
    run.plan.recompute = recompute;
    EXPECT_EQ(train(run).losses, expected);
  }
}

TEST_F(GraphTraining, BytesEqualTheFormulas) {
  struct Shape {
    const char* model;
    int64_t halo_stages;
    int64_t tensors_per_cut;  // gcnii hands on its first layer's output too
  };
  for (const Shape& shape : {Shape{"graphsage", 2, 1}, Shape{"gcnii", 4, 2}}) {
    for (const GraphCase& layout : {kTwoPartitions, kPipeGcnCase, kGnnPipeCase, kHybridCase}) {
      SCOPED_TRACE(fmt::format("{} under {}", shape.model, to_string(layout.method)));
      const ResolvedRun run = graph_run(graph_config(shape.model), layout);
      const GraphOutcome outcome = train(run);
      const int64_t halo_bytes = shape.halo_stages * count_halo_rows(run) * kGraphRowBytes;
      EXPECT_EQ(halo_bytes > 0, layout.partitions > 1);
      for (const ActionKind kind :
           {ActionKind::kSendHaloForward, ActionKind::kReceiveHaloForward,
            ActionKind::kSendHaloBackward, ActionKind::kReceiveHaloBackward}) {
        EXPECT_EQ(outcome.bytes_per_step(kind), halo_bytes) << to_string(kind);
      }
      const int64_t cut_bytes =
          (layout.groups - 1) * shape.tensors_per_cut * kGraphNodes * kGraphRowBytes;
      EXPECT_EQ(outcome.bytes_per_step(ActionKind::kSendForward), cut_bytes);
      EXPECT_EQ(outcome.bytes_per_step(ActionKind::kSendBackward), cut_bytes);
    }
  }
}

TEST_F(GraphTraining, ResumesBitForBit) {
  for (const GraphCase& layout : {kTwoPartitions, kPipeGcnCase, kGnnPipeCase, kHybridCase}) {
    SCOPED_TRACE(to_string(layout.method));
    const ResolvedRun run = graph_run(graph_config("gcnii"), layout);
    const GraphOutcome whole = train(run);
    train(graph_run(graph_config("gcnii", {"train.epochs=2"}), layout), "first");
    const GraphOutcome rest = train(run, "rest", "first");
    EXPECT_THAT(rest.notes, Not(Contains(HasSubstr("from zero"))));
    EXPECT_EQ(rest.losses, std::vector<double>(whole.losses.begin() + 2, whole.losses.end()));
    for (const auto& [name, tensor] : whole.state) {
      EXPECT_TRUE(at::equal(rest.state.at(name), tensor)) << name;
    }
  }
}

TEST_F(GraphTraining, AnotherLayoutStartsItsStoresFromZeroAndSaysSo) {
  for (const GraphCase& before : {kTwoPartitions, kGnnPipeCase}) {
    train(graph_run(graph_config("gcn", {"train.epochs=2"}), before), "first");
    const GraphOutcome rest = train(graph_run(graph_config("gcn"), kPipeGcnCase), "rest", "first");
    EXPECT_THAT(rest.notes, Contains(HasSubstr("from zero")));
    EXPECT_EQ(rest.losses.size(), 3U);
  }
}

TEST_F(GraphTraining, APartitionMayLackTrainingNodes) {
  ResolvedRun run = graph_run(graph_config("gcn"), kTwoPartitions);
  gnn::Division division{2, 1, std::vector<int32_t>(kGraphNodes, 0)};
  for (const gnn::Node node : gnn::graph_of(*run.data().train)->train) {
    division.part[static_cast<std::size_t>(node)] = 1;
  }
  run.prepared_data = std::make_shared<const gnn::Division>(division);
  expect_same_training(train(run), train(graph_run(graph_config("gcn"), {})));
}

// Without mixing, no edge joins two classes.
TEST_F(GraphTraining, PartitionsWithoutAHaloAreNeverStale) {
  const RunConfig config = graph_config("gcn", {"data.mixing=0"});
  ResolvedRun run = graph_run(config, {.method = GraphMethod::kPipeGcn, .partitions = 4});
  run.prepared_data = std::make_shared<const gnn::Division>(
      gnn::Division{4, 1, gnn::graph_of(*run.data().train)->labels});
  ASSERT_EQ(count_halo_rows(run), 0);
  const GraphOutcome found = train(run);
  EXPECT_EQ(found.bytes_per_step(ActionKind::kSendHaloForward), 0);
  expect_same_training(found, train(graph_run(config, {})));
}

// Only float32 partitions of this size are reordered. Four partitions are too small for it.
TEST_F(GraphTraining, ReorderedPartitionsTrainAsOthers) {
  constexpr double kFloat32Rounding = 1e-4;  // sums over 24,000 training nodes in another order
  const RunConfig config =
      graph_config("graphsage", {"data.nodes=40000", "train.dtype=float32", "train.epochs=3"});
  const auto by_class = [&config](int partitions) {
    ResolvedRun run = graph_run(config, {.partitions = partitions});
    gnn::Division division{partitions, 1, gnn::graph_of(*run.data().train)->labels};
    for (int32_t& part : division.part) {
      part %= partitions;
    }
    run.prepared_data = std::make_shared<const gnn::Division>(std::move(division));
    return run;
  };
  const GraphOutcome expected = train(by_class(4));
  const ResolvedRun run = by_class(2);
  const GraphOutcome found = train(run);
  EXPECT_THAT(found.losses, Pointwise(DoubleNear(kFloat32Rounding), expected.losses));
  EXPECT_NEAR(found.evaluations.at(0).loss, expected.evaluations.at(0).loss, kFloat32Rounding);
  EXPECT_LE(testing::max_difference(found.predicted, expected.predicted), kFloat32Rounding);
  EXPECT_EQ(train(run).losses, found.losses);
}

// The partitions' blocks have each edge twice: for the forward and for the backward pass.
TEST_F(GraphTraining, ATrainerHoldsOnlyItsPartitions) {
  ::setenv("MILLRACE_CACHE", (dir_ + "/cache").c_str(), 1);
  const auto held_bytes = [](const RunConfig& config) {
    const double before = heap_bytes_in_use();
    Trainer trainer(config, {.profile_s = 0.01});
    EXPECT_GT(trainer.evaluate().samples, 0);
    return heap_bytes_in_use() - before;
  };
  EXPECT_NEAR(adjacency_copies(held_bytes, {"parallel.workers=2",
                                            "parallel.cluster=tests/processes/cluster.toml"}),
              2, 0.4);
}

#if __has_include(<gloo/context.h>)
// Counts the rows that are read.
class CountedFeatures final : public gnn::FeatureTable {
 public:
  explicit CountedFeatures(std::shared_ptr<const gnn::FeatureTable> table)
      : table_(std::move(table)) {}
  int64_t width() const override { return table_->width(); }
  void read(std::span<const gnn::Node> nodes, float* out) const override {
    rows_ += std::ssize(nodes);
    table_->read(nodes, out);
  }
  int64_t rows() const { return rows_; }

 private:
  std::shared_ptr<const gnn::FeatureTable> table_;
  mutable int64_t rows_ = 0;
};

TEST_F(GraphTraining, TwoProcessesTrainAndResumeAsThreads) {
  for (const GraphCase& layout :
       {GraphCase{.method = GraphMethod::kPipeGcn, .partitions = 2}, kHybridCase}) {
    const ResolvedRun run = graph_run(graph_config("gcnii"), layout);
    const ResolvedRun first = graph_run(graph_config("gcnii", {"train.epochs=2"}), layout);
    GraphOutcome expected = train(run);
    expected.losses.erase(expected.losses.begin(), expected.losses.begin() + 2);
    Worlds worlds = joined_worlds(run.plan.workers, 2, 60);
    std::vector<GraphOutcome> found(2);
    const auto errors = run_ranks(2, [&](int process) {
      const auto index = static_cast<std::size_t>(process);
      train(first, "first", "", worlds[index].get());
      found[index] = train(run, "rest", "first", worlds[index].get());
      worlds[index]->close(30);
    });
    ASSERT_EQ(thrown(errors), "");
    expect_same_training(found[0], expected);
    EXPECT_TRUE(at::equal(found[1].predicted, found[0].predicted));
  }
}

// Two processes, played by threads. Each has loaded the graph itself, and releases it.
class ReleasingProcesses {
 public:
  ReleasingProcesses(const RunConfig& config, const GraphCase& layout)
      : workloads_{std::make_shared<Workload>(load_workload(config)),
                   std::make_shared<Workload>(load_workload(config))},
        runs_{graph_run(config, layout, workloads_[0]), graph_run(config, layout, workloads_[1])},
        worlds_(joined_worlds(layout.partitions, 2, 60)) {
    each([this](std::size_t process) {
      await_receiver(process);
      loops_[process] =
          std::make_unique<TrainingLoop>(runs_[process], worlds_[process].get(), callback_);
      release_whole_graph(runs_[process], *workloads_[process], *worlds_[process]);
    });
  }
  ~ReleasingProcesses() {
    loops_.clear();
    close_all(worlds_);
  }

  // Returns process 0's evaluation.
  EvalEvent fit(const std::string& run_dir) {
    std::vector<TrainResult> results(2);
    each([&](std::size_t process) { results[process] = loops_[process]->fit(run_dir); });
    return results[0].evaluation.value();
  }

 private:
  static void each(const std::function<void(std::size_t)>& work) {
    const auto errors = run_ranks(2, [&](int process) { work(static_cast<std::size_t>(process)); });
    EXPECT_EQ(thrown(errors), "");
  }

  // Exchanges a message with the other process. The receiving thread has then allocated its
  // buffers, which a measurement of the heap would otherwise count only sometimes.
  void await_receiver(std::size_t process) {
    const auto own = worlds_[process]->communicator(worlds_[process]->local_ranks().front());
    const int other = worlds_[1 - process]->local_ranks().front();
    own->send(other, {}, at::zeros({1}));
    own->receive(other, {}, nullptr, nullptr);
  }

  std::vector<std::shared_ptr<Workload>> workloads_;
  std::vector<ResolvedRun> runs_;
  Worlds worlds_;
  Callback callback_;
  std::vector<std::unique_ptr<TrainingLoop>> loops_ = std::vector<std::unique_ptr<TrainingLoop>>(2);
};

// Together they hold each edge twice. With their whole graphs it would be four times.
TEST_F(GraphTraining, AProcessHoldsOnlyItsPartitionAndHalo) {
  for (const GraphMethod method : {GraphMethod::kPartition, GraphMethod::kPipeGcn}) {
    const auto held_bytes = [method](const RunConfig& config) {
      const double before = heap_bytes_in_use();
      const ReleasingProcesses processes(config, {.method = method, .partitions = 2});
      return heap_bytes_in_use() - before;
    };
    EXPECT_NEAR(adjacency_copies(held_bytes, {}), 2, 0.4) << to_string(method);
  }
}

TEST_F(GraphTraining, ProcessesWithoutTheWholeGraphEvaluateAndSaveAsOneWorker) {
  const RunConfig first = graph_config("gcn", {"train.epochs=2"});
  const EvalEvent found = ReleasingProcesses(first, {.partitions = 4}).fit(dir_ + "/first");
  const EvalEvent expected = train(graph_run(first, {})).evaluations.at(0);
  EXPECT_EQ(found.samples, expected.samples);
  EXPECT_NEAR(found.loss, expected.loss, kGraphRounding);
  EXPECT_NEAR(found.validation.value().loss, expected.validation.value().loss, kGraphRounding);

  const RunConfig whole = graph_config("gcn");
  const GraphOutcome rest = train(graph_run(whole, {.partitions = 3}), "rest", "first");
  EXPECT_EQ(rest.losses.size(), 3U);
  EXPECT_NEAR(rest.losses.at(2), train(graph_run(whole, {})).losses.at(4), kGraphRounding);
}

TEST_F(GraphTraining, AProcessReadsOnlyItsPartitionAndHaloOnce) {
  const ResolvedRun run = graph_run(graph_config("gcn"), kTwoPartitions);
  const gnn::Graph& whole = *gnn::graph_of(*run.data().train);
  Worlds worlds = joined_worlds(2, 2, 60);
  const auto errors = run_ranks(2, [&](int process) {
    JoinedWorld& world = *worlds[static_cast<std::size_t>(process)];
    gnn::Graph graph = whole;
    const auto features = std::make_shared<CountedFeatures>(whole.features);
    graph.features = features;
    SessionSetup setup = session_setup(run, &world);
    setup.data_mode = full_graph_mode(run.data(), graph, division_in(run));
    Session session(setup);
    session.train(*session.data_mode().source(*run.data().train), 0, 3, {});
    dynamic_cast<GraphMode&>(session.data_mode()).evaluate_nodes({std::span(whole.test)});
    EXPECT_EQ(features->rows(),
              std::ssize(gnn::partition_of(whole.neighbours, *division_in(run), process).nodes));
    world.close(30);
  });
  EXPECT_EQ(thrown(errors), "");
}
#endif

TEST_F(GraphTraining, ATrainerAndItsRunFolderAgree) {
  ::setenv("MILLRACE_CACHE", (dir_ + "/cache").c_str(), 1);
  const std::string run_dir = dir_ + "/run";
  Trainer trainer(graph_config("gcn", {"parallel.workers=2", "parallel.graph=pipegcn",
                                       "parallel.cluster=tests/processes/cluster.toml"}),
                  {.run_dir = run_dir, .profile_s = 0.01});
  EXPECT_EQ(trainer.fit().steps, 5);
  EXPECT_TRUE(std::filesystem::exists(run_dir + "/report.html"));

  const at::Tensor nodes = at::tensor(std::vector<int64_t>{7, 3, 90}, at::kLong);
  EXPECT_THAT(caught([&] { trainer.predict(nodes.add(6)); }).message(), HasSubstr("found 96"));
  EXPECT_THAT(caught([&] { trainer.predict(nodes.to(at::kFloat)); }).message(),
              HasSubstr("integer"));
  EXPECT_THAT(caught([&] {
                trainer.step({nodes, nodes});
              }).message(),
              HasSubstr("a graph model cannot take single batches"));

  const EvalEvent own = trainer.evaluate();
  const auto [checkpoint, saved, notes] = evaluate_checkpoint(run_dir);
  EXPECT_EQ(saved.correct, own.correct);
  EXPECT_NEAR(saved.loss, own.loss, kGraphRounding);
  EXPECT_EQ(saved.validation.value().accuracy, own.validation.value().accuracy);
  EXPECT_LE(
      testing::max_difference(Predictor(run_dir).predict({nodes}).at(0), trainer.predict(nodes)),
      kGraphRounding);
}

}  // namespace
}  // namespace millrace
