#include <gtest/gtest.h>

#include <memory>

#include "millrace/runtime/train/session.h"
#include "millrace/runtime/train/session/sample_mode.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

// Trains in the order of another seed, and cannot recover.
class ReseededMode final : public SampleMode {
 public:
  using SampleMode::SampleMode;

  DataModeTraits traits() const override { return {.recovers = false}; }
  std::unique_ptr<BatchSource> source(const Dataset& train) const override {
    return source_in_order(train, SampleOrder(train.size(), setup().train.batch, 77));
  }
};

SessionSetup two_by_two_setup(const Model& model) {
  RunConfig config;
  config.train.batch = 4;
  config.train.dtype = "float64";
  SessionSetup setup = session_setup(model, testing::plan_of(model, {3, 4}, 2, "1f1b"), config);
  setup.recovers = true;
  return setup;
}

TEST(DataMode, ReplacesTheBatchesAndTraitsOfASession) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(40);
  SessionSetup setup = two_by_two_setup(model);
  Session plain(setup);
  plain.train(data, SampleOrder(40, 4, 77), 0, 0, 3, {});

  setup.data_mode = [](LocalRanks& ranks, Evaluator& evaluator) {
    return std::make_unique<ReseededMode>(ranks, evaluator);
  };
  Session session(setup);
  DataMode& mode = session.data_mode();
  session.train(*mode.source(data), 0, 3, {});
  EXPECT_EQ(mode.evaluate(data, {}).value().sums.loss, plain.evaluator().evaluate(data, 4).loss);
  EXPECT_FALSE(mode.evaluate(data, [] { return true; }).has_value());
  EXPECT_TRUE(plain.recovers());
  EXPECT_FALSE(session.recovers());
  EXPECT_FALSE(session.ranks().setup().data_mode) << "the factory may hold large data";
}

TEST(DataMode, TheDefaultDoesNotIgnoreBalancing) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(8);
  SessionSetup setup = two_by_two_setup(model);
  setup.balances_samples = true;
  Session session(setup);
  EXPECT_THROW(session.data_mode().source(data), Error);
}

}  // namespace

}  // namespace millrace
