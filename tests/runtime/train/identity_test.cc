// What makes a user's model and data the same in every process.
#include "millrace/runtime/train/state/identity.h"

#include <ATen/ops/equal.h>
#include <ATen/ops/randn.h>
#include <gmock/gmock.h>

#include "millrace/runtime/checkpoint/resume.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

TEST(Identity, ARegisteredModelIsMadeWithLibtorchSeededFromTheRun) {
  static std::vector<at::Tensor> drawn;
  add_model({"draws", "", "", [](ModelRequest& request) {
               drawn.push_back(at::randn({4}));
               return find_model("mlp").make(request);
             }});
  RunConfig config;
  config.model.name = "draws";
  config.data.name = "synthetic";
  for (const uint64_t seed : {1, 1, 2}) {
    config.train.seed = seed;
    load_workload(config);
    drawn.push_back(at::randn({4}));
  }
  EXPECT_TRUE(at::equal(drawn[0], drawn[2]));
  EXPECT_FALSE(at::equal(drawn[0], drawn[4]));
  EXPECT_FALSE(at::equal(drawn[1], drawn[3])) << "the caller's generator goes on as it was";
}

TEST(Identity, DataWithoutAFingerprintIsKnownByItsSamples) {
  const auto identity = [](int64_t samples) {
    Workload workload;
    workload.model = testing::mlp4();
    workload.data.train = std::make_unique<testing::TensorData>(testing::mlp4_data(samples));
    return run_identity({}, workload);
  };
  EXPECT_EQ(identity(20), identity(20));
  EXPECT_THAT(identity(20).values.at("data.train"),
              ::testing::MatchesRegex("20 samples with digest [0-9a-f]{8}"));
  EXPECT_EQ(compare_identities(identity(20), identity(21)).at(0).key, "data.train");
}

}  // namespace
}  // namespace millrace
