// Runs whose stages send each other compressed activations and gradients.
#include "millrace/planning/collective/boundary_codec.h"

#include <ATen/ops/tensor.h>
#include <gmock/gmock.h>

#include <map>
#include <string>
#include <utility>
#include <vector>

#include "millrace/planning/config/parse.h"
#include "millrace/runtime/train/prepare.h"
#include "millrace/runtime/train/prepare/codec_notes.h"
#include "millrace/tools/verify/verify.h"
#include "tests/base/caught.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/needs_methods.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

using ::testing::Contains;
using ::testing::ElementsAre;
using ::testing::HasSubstr;

// The gradients of a and b in y = b (a x), with a stage each, from a step that starts at a = b = 1.
// With a codec C: h = C(x), g = h - target, db = h . g, and da = x . C(g). All sums are exact.
std::pair<double, double> gradients_through(const BoundaryCodec& codec) {
  Model model;
  model.name = "two scales";
  model.input = {{4}, at::kFloat};
  model.target = {{4}, at::kFloat};
  model.layers.push_back(std::make_unique<testing::Scale>("a"));
  model.layers.push_back(std::make_unique<testing::Scale>("b"));
  model.loss = half_squared_error();
  const testing::TensorData data(at::tensor({1.875F, -3.25F, 2.0F, 0.5F}).view({1, 4}),
                                 at::tensor({0.0F, 0.0F, 6.5F, 0.0F}).view({1, 4}));
  TrainConfig train = testing::config_of(1, 1.0);
  train.dtype = "float32";
  SessionSetup setup{.model = &model,
                     .plan = testing::plan_of(model, {1, 1}, 1, "1f1b"),
                     .policy = "",
                     .train = train};
  setup.link_codecs[{0, 1}] = make_link_codec(codec);
  Session session(setup);
  // Half of 1.875^2 + 3.25^2 + 4.5^2 + 0.5^2.
  EXPECT_EQ(session.evaluator().evaluate(data, 1).loss, 17.2890625)
      << "evaluation is not compressed";
  session.train(data, SampleOrder(1, 1, 1), 0, 0, 1, {});
  const std::map<std::string, at::Tensor> state = testing::state_of(session);
  return {1 - state.at("a.w").item<double>(), 1 - state.at("b.w").item<double>()};
}

TEST(BoundaryCodecRun, GradientsAreThoseWorkedOutByHand) {
  // h = (1.75, -3, 2, 0.5), g = (1.75, -3, -4.5, 0.5), C(g) = (1.75, -3, -4, 0.5).
  EXPECT_EQ(gradients_through({.name = "accept"}), std::pair(5.28125, 3.3125));
  // h = (0, -3.25, 0, 0), g = (0, -3.25, -6.5, 0), and at h's index C(g) = (0, -3.25, 0, 0).
  EXPECT_EQ(gradients_through({.name = "top-k", .ratio = 2}), std::pair(10.5625, 10.5625));
}

// Four stages on two emulated sites. Every boundary tensor of a microbatch has 4 x 100 values.
RunConfig two_sites_config(const std::vector<std::string>& settings) {
  Document document = parse_toml(R"(
    [model]
    name = "mlp"
    depth = 4
    width = 100
    [data]
    name = "synthetic"
    samples = 32
    test_samples = 8
    height = 4
    width = 4
    [parallel]
    workers = 4
    stages = 4
    plan = "equal-layers"
    microbatches = 2
    cluster = "examples/two_sites.toml"
    [train]
    batch = 8
    [emulate]
  )",
                                 "run.toml");
  for (const std::string& setting : settings) {
    apply_setting(document, setting);
  }
  return run_config_from(document);
}

ResolvedRun prepare_two_sites(const std::vector<std::string>& settings) {
  return prepare(two_sites_config(settings), {.profile_s = 0.01});
}

// Of one message on each link. All of a link's messages, in both directions, must be equal.
std::vector<int64_t> message_bytes_by_link(const Trace& trace) {
  std::vector<int64_t> bytes(3);
  for (const RankTrace& rank : trace.ranks) {
    for (const TraceEvent& event : rank.events) {
      if (is_send(event.action.kind) || is_receive(event.action.kind)) {
        int64_t& known = bytes.at(stage_link_of(event.action).from);
        EXPECT_TRUE(known == 0 || known == event.bytes) << to_string(event.action);
        known = event.bytes;
      }
    }
  }
  return bytes;
}

TEST(BoundaryCodecRun, SendsExactlyThePredictedBytes) {
  const std::map<std::string, std::vector<int64_t>> expected = {{"none", {1600, 1600, 1600}},
                                                                {"accept", {401, 401, 401}},
                                                                {"quantize8", {428, 428, 428}},
                                                                {"top-k", {400, 400, 400}},
                                                                {"ada-top-k", {1600, 400, 1600}}};
  for (const auto& [codec, bytes] : expected) {
    const ResolvedRun job = prepare_two_sites({"parallel.boundary_codec=" + codec});
    EXPECT_EQ(message_bytes_by_link(job.predicted.trace), bytes) << codec;
    Session session(session_setup(job));
    session.train(*job.data().train, SampleOrder(32, 8, 1), 0, 0, 2, {});
    EXPECT_EQ(message_bytes_by_link(session.tracer().trace()), bytes) << codec;
  }
}

// FusionLLM's remote autodiff: each site differentiates its own part of a graph with skip
// connections, and the gradients are those of the whole model in one process.
TEST(BoundaryCodecRun, VerifyChecksAutodiffAcrossSitesWithoutTheCodec) {
  MILLRACE_NEEDS_METHODS();
  RunConfig config = two_sites_config({"parallel.plan=fusion-llm", "data.height=8", "data.width=8",
                                       "parallel.boundary_codec=ada-top-k"});
  config.model = {.name = "resnet18"};
  config.model.options.set("width", Value::of(2));
  const VerifyResult result = verify(config, {.profile_s = 0.01}, {.steps = 2});
  EXPECT_TRUE(result.equal);
  EXPECT_LE(result.max_relative_difference, 1e-9);
  EXPECT_THAT(result.not_covered, Contains(HasSubstr("boundary_codec ada-top-k")));
}

TEST(BoundaryCodecRun, NotesSayWhatIsCompressedOrWhyNothingIs) {
  EXPECT_THAT(
      prepare_two_sites({"parallel.boundary_codec=ada-top-k", "parallel.boundary_ratio=100"}).notes,
      Contains(HasSubstr("2x between stages 0 and 1, 100x between stages 1 and 2")));
  EXPECT_THAT(prepare_two_sites({"parallel.boundary_codec=accept", "parallel.stages=1"}).notes,
              Contains(HasSubstr("boundary_codec accept has no effect")));

  ResolvedRun job = prepare_two_sites({"parallel.codec=fp16"});
  EXPECT_THAT(job.notes, Contains(HasSubstr("codec fp16 has no effect: the ranks of one process")));
  job.reductions = std::make_shared<Reductions>(job.cluster, 4, 4, "auto");
  job.simulated_as.node_of_rank = {0, 1, 2, 3};
  EXPECT_THAT(internal::codec_notes(job),
              ElementsAre("codec fp16 has no effect: no stage has replicas in different processes; "
                          "to compress what stages send each other, set boundary_codec"));
  job.plan.stages = {{.layers = job.model().layer_names(), .ranks = {0, 1, 2, 3}}};
  EXPECT_THAT(internal::codec_notes(job), ElementsAre(HasSubstr("do not change emulated times")));
  job.emulation.reset();
  EXPECT_THAT(internal::codec_notes(job), ::testing::IsEmpty());
  job.plan.shard = Shard::kZero1;
  EXPECT_THAT(internal::codec_notes(job), ElementsAre(HasSubstr("ZeRO")));
}

TEST(BoundaryCodecRun, NotesSayWhenTheCollectiveHasNoEffect) {
  ResolvedRun job = prepare_two_sites({"parallel.collective=tree"});
  EXPECT_THAT(job.notes, Contains(HasSubstr("collective tree has no effect: the ranks of one")));
  job.reductions = std::make_shared<Reductions>(job.cluster, 4, 4, "tree");
  job.simulated_as.node_of_rank = {0, 1, 2, 3};
  EXPECT_THAT(internal::codec_notes(job), ElementsAre(HasSubstr("no effect: no stage has")));
  job.plan.stages = {{.layers = job.model().layer_names(), .ranks = {0, 1, 2, 3}}};
  EXPECT_THAT(internal::codec_notes(job), ElementsAre(HasSubstr("do not change emulated times")));
  job.emulation.reset();
  EXPECT_THAT(internal::codec_notes(job), ::testing::IsEmpty());
}

TEST(BoundaryCodecRun, BadSettingsNameTheKey) {
  const std::vector<std::vector<std::string>> cases = {
      {"parallel.boundary_codec=zip"},
      {"parallel.boundary_ratio=10"},
      {"parallel.boundary_codec=ada-top-k", "parallel.cluster=auto"},
      {"parallel.boundary_codec=accept", "parallel.codec_exponent_bits=9"},
      {"parallel.boundary_codec=accept", "train.dtype=float64"}};
  for (const std::vector<std::string>& settings : cases) {
    EXPECT_EQ(caught([&] { prepare_two_sites(settings); }).key(), "parallel.boundary_codec")
        << settings.back();
  }
}

TEST(BoundaryCodecRun, TheSavedConfigurationKeepsTheKeys) {
  const RunConfig config =
      two_sites_config({"parallel.boundary_codec=top-k", "parallel.boundary_ratio=8"});
  const RunConfig again = run_config_from(Document{"config.toml", to_value(config)});
  EXPECT_EQ(again.parallel.boundary_codec, "top-k");
  EXPECT_EQ(again.parallel.boundary_ratio, 8);
}

}  // namespace
}  // namespace millrace
