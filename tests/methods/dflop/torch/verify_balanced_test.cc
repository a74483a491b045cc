// Balanced microbatches give the gradients of the whole batch.
#include <gmock/gmock.h>

#include <memory>
#include <utility>

#include "tests/tools/verify/small_runs.h"

namespace millrace {
namespace {

RunConfig balanced_vlm_run(const std::vector<int>& replicas) {
  RunConfig config = small_run("vlm", "1f1b", replicas);
  config.model.options =
      parse_json(R"({"layers": 1, "width": 8, "encoder_layers": 1, "encoder_width": 8,
                     "heads": 2, "patch": 14})",
                 "[model]")
          .root;
  config.data.name = "captioned-images";
  config.data.options =
      parse_json(R"({"images": "synthetic", "samples": 27, "max_images": 5, "max_words": 20})",
                 "[data]")
          .root;
  config.parallel.plan = "dflop";
  config.parallel.assignment = "balanced";
  return config;
}

VerifyResult verify_balanced(const RunConfig& config, bool as_configured = false,
                             const std::shared_ptr<Workload>& workload = nullptr) {
  VerifyOptions options;
  options.steps = 3;
  options.as_configured = as_configured;
  return verify(config, {.profile_s = 0.0}, options, workload);
}

// A user's dataset that declares sizes.
class SizedByIndex final : public Dataset {
 public:
  explicit SizedByIndex(std::unique_ptr<Dataset> data) : data_(std::move(data)) {}
  int64_t size() const override { return data_->size(); }
  TensorSpec input() const override { return data_->input(); }
  TensorSpec target() const override { return data_->target(); }
  int64_t num_classes() const override { return data_->num_classes(); }
  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    return data_->get(indices, count, dtype);
  }
  std::optional<SampleSize> sample_size(int64_t index) const override {
    return SampleSize{.tokens = 1 + index % 7 * (index % 5)};
  }

 private:
  std::unique_ptr<Dataset> data_;
};

std::shared_ptr<Workload> sized_workload(const RunConfig& config) {
  auto workload = std::make_shared<Workload>(load_workload(config));
  workload->data.train = std::make_unique<SizedByIndex>(std::move(workload->data.train));
  return workload;
}

// The last step has 3 samples, so one of its 4 microbatches is empty.
TEST(VerifyBalanced, EncoderAndLanguageModelWithUnequalReplicas) {
  for (const auto& replicas : {std::vector{2, 1}, std::vector{1, 2}}) {
    const VerifyResult result = verify_balanced(balanced_vlm_run(replicas));
    EXPECT_TRUE(result.equal) << explain(result);
  }
}

TEST(VerifyBalanced, CutsInsideTheLanguageModelInFloat32) {
  RunConfig config = balanced_vlm_run({1, 1, 1, 1});
  config.parallel.plan = "equal-layers";
  config.parallel.recompute = Recompute::kStage;
  const VerifyResult result = verify_balanced(config, /*as_configured=*/true);
  EXPECT_TRUE(result.equal) << explain(result);
}

TEST(VerifyBalanced, AnotherModelWithDropout) {
  RunConfig config = small_run("gpt", "1f1b", {1, 1});
  config.parallel.assignment = "balanced";
  config.train.dtype = "float64";
  const VerifyResult result = verify_balanced(config, false, sized_workload(config));
  EXPECT_TRUE(result.equal) << explain(result);
}

TEST(VerifyBalanced, NeedsSizesAndIndependentSamples) {
  using ::testing::HasSubstr;
  using ::testing::ThrowsMessage;
  RunConfig config = small_run("resnet18", "1f1b", {1});
  config.parallel.assignment = "balanced";
  EXPECT_THAT([&] { verify_balanced(config); }, ThrowsMessage<Error>(HasSubstr("no sample sizes")));
  EXPECT_THAT([&] { verify_balanced(config, false, sized_workload(config)); },
              ThrowsMessage<Error>(HasSubstr("batch norm")));
}

}  // namespace
}  // namespace millrace
