#include "millrace/planning/config/layout.h"

#include <gmock/gmock.h>

#include "millrace/base/text.h"
#include "millrace/planning/config/features.h"
#include "millrace/planning/config/keys.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

Value keys_of(const std::string& json) { return parse_json("{" + json + "}", "keys").root; }

LayoutRequest on_eight_cores(ExecutionPath path, const std::string& keys) {
  return {.path = path, .parallel = keys_of(keys), .cores = 8};
}

ModelLimits three_layers(int64_t samples, bool mixes_samples = false,
                         const std::string& whole_batch = "") {
  return {.samples = samples,
          .mixes_samples = mixes_samples,
          .whole_batch = whole_batch,
          .layers = {"a", "b", "c"},
          .schedule = "gpipe"};
}

void expect_keys(const ChosenLayout& layout, const std::string& expected) {
  EXPECT_EQ(layout.parallel, keys_of(expected)) << to_json(layout.parallel, -1);
}

TEST(ChooseLayout, AnOpenLayoutIsPlannedAndStaysSynchronous) {
  const std::string planned =
      R"("plan": "auto", "rule": "bsp", "schedule": "1f1b", "split": "none")";
  for (const ExecutionPath path : {ExecutionPath::kRunFile, ExecutionPath::kTrainer}) {
    expect_keys(choose_layout(on_eight_cores(path, ""), three_layers(32)),
                planned + R"(, "workers": 8)");
    expect_keys(choose_layout(on_eight_cores(path, R"("threads": 4)"), three_layers(32)),
                planned + R"(, "workers": 2, "threads": 4)");
  }
  expect_keys(choose_layout(on_eight_cores(ExecutionPath::kRunFile, ""), three_layers(6, true)),
              planned + R"(, "workers": 3, "microbatches": 1)");
  expect_keys(choose_layout(on_eight_cores(ExecutionPath::kTrainer, ""), three_layers(6, true)),
              planned + R"(, "workers": 3, "microbatches": 1, "stages": 1)");
}

TEST(ChooseLayout, TrainerKeepsTheGivenKeysAndEnlargesASmallBatch) {
  const std::string keys = R"("replicas": [2, 1], "microbatches": 4)";
  const ChosenLayout layout =
      choose_layout(on_eight_cores(ExecutionPath::kTrainer, keys), three_layers(5, false, "why"));
  expect_keys(layout, keys + R"(, "workers": 3)");
  EXPECT_EQ(layout.batch, 8);
}

TEST(ChooseLayout, CallsGetTheNearestLayoutThatTheyCanHave) {
  const auto chosen = [](const std::string& keys, const ModelLimits& model) {
    return choose_layout(on_eight_cores(ExecutionPath::kParallelize, keys), model);
  };
  const std::string fixed =
      R"("schedule": "gpipe", "rule": "bsp", "shard": "none", "split": "none")";
  const ChosenLayout whole = chosen(R"("replicas": 2)", three_layers(8, false, "it sorts"));
  expect_keys(whole, fixed + R"(, "workers": 1, "stages": 1, "microbatches": 1)");
  EXPECT_EQ(whole.note, "the batch is not divided: it sorts");
  const ChosenLayout shallow = chosen(R"("stages": 4)", three_layers(8));
  expect_keys(shallow, fixed + R"(, "workers": 3, "stages": 3, "plan": "auto")");
  EXPECT_EQ(shallow.note, "it has too few layers for 4 stages");
  expect_keys(chosen(R"("workers": 8)", three_layers(6, true)),
              fixed + R"(, "workers": 3, "stages": 1, "replicas": 3, "microbatches": 1)");
  expect_keys(chosen(R"("replicas": [3, 2])", three_layers(6, true)),
              fixed + R"(, "workers": 4, "stages": 2, "replicas": 2, "microbatches": 1)");
  expect_keys(chosen(R"("replicas": 2, "microbatch_size": 2)", three_layers(9)),
              fixed + R"(, "workers": 2, "replicas": 2, "microbatches": 3)");
  EXPECT_THROW(chosen(R"("microbatch_size": 0)", three_layers(9)), Error);
}

TEST(PlanCalls, StagesThatTakeTurnsGetAllCores) {
  const auto planner = [](const ChosenLayout& layout) {
    const Value* microbatches = layout.parallel.find("microbatches");
    Plan plan;
    plan.workers = 2;
    plan.threads = 4;
    plan.stages = {{{"a"}, {0}}, {{"b", "c"}, {1}}};
    plan.microbatches = microbatches == nullptr ? 2 : static_cast<int>(microbatches->integer);
    return plan;
  };
  const LayoutRequest request = on_eight_cores(ExecutionPath::kParallelize, R"("stages": 2)");
  const Plan divided = plan_calls(request, three_layers(8), planner).first;
  EXPECT_EQ(divided.microbatches, 2);
  EXPECT_EQ(divided.threads, 4);

  ModelLimits whole = three_layers(8, false, "it sorts");
  whole.checkpoints = true;
  const Plan in_turns = plan_calls(request, whole, planner).first;
  EXPECT_EQ(in_turns.microbatches, 1);
  EXPECT_EQ(in_turns.threads, 8);
  EXPECT_EQ(in_turns.recompute, Recompute::kLayer);
}

TEST(PlacedLayout, TakesTheKeysOfOneHostAndSaysWhyTheBatchStaysWhole) {
  const auto chosen = [](const std::string& keys, const ModelLimits& model) {
    LayoutRequest request = on_eight_cores(ExecutionPath::kPlaced, keys);
    request.processes = 3;
    return choose_layout(request, model);
  };
  const auto microbatches = [](const ChosenLayout& layout) {
    const Value* count = layout.parallel.find("microbatches");
    return count == nullptr ? 0 : count->integer;
  };
  EXPECT_EQ(microbatches(chosen("", three_layers(9))), 0);
  EXPECT_EQ(microbatches(chosen(R"("microbatch_size": 4)", three_layers(9))), 3);
  const ChosenLayout too_small = chosen(R"("microbatch_size": 0)", three_layers(9));
  EXPECT_EQ(microbatches(too_small), 9);
  EXPECT_THAT(too_small.note, HasSubstr("at least 1"));
  const ChosenLayout with_batch_norm = chosen("", three_layers(9, true));
  EXPECT_EQ(microbatches(with_batch_norm), 1);
  EXPECT_THAT(with_batch_norm.note, HasSubstr("the hosts take turns"));
  ModelLimits evaluation = three_layers(9);
  evaluation.schedule.clear();
  EXPECT_EQ(microbatches(chosen("", evaluation)), 8);
}

TEST(PlanCalls, AModuleOnAGpuHasOneWorkerAndNeedsNoPlanner) {
  ModelLimits model = three_layers(9);
  model.on_gpu = true;
  const auto [plan, note] = plan_calls(
      on_eight_cores(ExecutionPath::kParallelize, R"("stages": 2, "microbatch_size": 4)"), model,
      {});
  EXPECT_EQ(plan.stages, (std::vector<PlanStage>{{model.layers, {0}}}));
  EXPECT_EQ(plan.microbatches, 3);
  EXPECT_THAT(note, HasSubstr("has one worker"));
}

// The key of the error, or "".
std::string unsupported_key(ExecutionPath path, const std::string& parallel,
                            const std::string& train = "") {
  try {
    keys_for_calls(path, keys_of(R"("parallel": {)" + parallel + R"(}, "train": {)" + train + "}"));
    return "";
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), ErrorCode::kUnsupported);
    return error.key().value_or("none");
  }
}

TEST(PathConstraints, OnlyPlacedWeightsTakeAGradientCodecAndOneStepOfDelay) {
  const auto kept = [](ExecutionPath path, const std::string& keys) {
    return *keys_for_calls(path, keys_of(R"("train": {}, "parallel": {)" + keys + "}"))
                .find("parallel");
  };
  for (const char* keys : {R"("codec": "fp16")", R"("schedule": "pipedream-2bw")"}) {
    EXPECT_EQ(kept(ExecutionPath::kPlaced, keys), keys_of(keys));
  }
  EXPECT_EQ(kept(ExecutionPath::kParallelize, R"("codec": "fp16")"), Value::map());
  EXPECT_THROW(kept(ExecutionPath::kParallelize, R"("schedule": "pipedream-2bw")"), Error);
  EXPECT_THROW(kept(ExecutionPath::kPlaced, R"("schedule": "pipedream")"), Error);
}

TEST(PathConstraints, EachPathRejectsWhatItsColumnSays) {
  for (const ExecutionPath path : {ExecutionPath::kFallback, ExecutionPath::kParallelize}) {
    EXPECT_EQ(unsupported_key(path, R"("schedule": "zb-h1", "shard": "none")"), "");
    EXPECT_EQ(unsupported_key(path, R"("schedule": "pipedream")"), "parallel.schedule");
    EXPECT_EQ(unsupported_key(path, R"("shard": "zero-1")"), "parallel.shard");
    EXPECT_EQ(unsupported_key(path, R"("link_delay_s": 1)"), "parallel.link_delay_s");
    EXPECT_EQ(unsupported_key(path, "", R"("a_method": {})"), "train.a_method");
  }
  EXPECT_EQ(unsupported_key(ExecutionPath::kParallelize, R"("deal": "fixed")"), "parallel.deal");
  EXPECT_EQ(
      keys_for_calls(ExecutionPath::kParallelize,
                     keys_of(R"("parallel": {"rule": "diloco", "codec": "none"}, "train": {})")),
      keys_of(R"("parallel": {}, "train": {}, "loop": {}, "launcher": {"rule": "diloco"})"));
  EXPECT_EQ(unsupported_key(ExecutionPath::kParallelize, "", R"("epochs": 2)"), "train.epochs");
  EXPECT_EQ(keys_for_calls(ExecutionPath::kFallback,
                           keys_of(R"("parallel": {"stages": 2, "codec": "none", "replan": "once"},
                                      "train": {"epochs": 2, "kernels": "direct"})")),
            keys_of(R"("parallel": {"stages": 2}, "train": {"kernels": "direct"},
                       "loop": {"epochs": 2}, "launcher": {})"));
}

TEST(PathConstraints, RowsNameDocumentedKeysWithTheDefaultsThatTheyNeed) {
  for (const PathConstraint& row : path_constraints()) {
    for (const std::string& name : split(row.keys, ' ')) {
      if (!name.ends_with('*')) {
        const auto key = std::ranges::find(run_keys(), name, &RunKey::path);
        ASSERT_NE(key, run_keys().end()) << name;
        EXPECT_TRUE(row.fallback != Support::kDefaultOnly || !key->default_value.empty()) << name;
      }
    }
  }
}

}  // namespace
}  // namespace millrace
