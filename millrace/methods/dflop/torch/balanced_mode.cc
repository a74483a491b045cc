// The data mode of assignment = "balanced": the steps of SampleMode, cut by a BalancedFeed.
#include <cstdint>
#include <memory>
#include <utility>

#include "millrace/methods/dflop/torch/balanced_feed.h"
#include "millrace/runtime/train/session/sample_mode.h"

namespace millrace {
namespace {

class BalancedSource final : public DatasetSource {
 public:
  BalancedSource(const Dataset& train, const SampleOrder& order, const SessionSetup& setup,
                 ActionLists actions)
      : DatasetSource(train, order, setup.train.batch, setup.train.seed, *setup.model),
        actions_(std::move(actions)) {}

 private:
  std::unique_ptr<const Feed> epoch_feed(const Epoch& epoch, int64_t first_step,
                                         int64_t parts) const override {
    return std::make_unique<const BalancedFeed>(epoch.dataset, epoch.augmented, epoch.order,
                                                epoch.batch, first_step,
                                                step_layout(actions_, parts), epoch.model);
  }

  ActionLists actions_;  // of one step
};

class BalancedMode final : public SampleMode {
 public:
  BalancedMode(const LocalRanks& ranks, Evaluator& evaluator)
      : SampleMode(ranks, evaluator), schedule_(ranks.schedule()) {}

  std::unique_ptr<BatchSource> source_in_order(const Dataset& train,
                                               const SampleOrder& order) const override {
    return std::make_unique<BalancedSource>(train, order, setup(), schedule_.period);
  }

 private:
  const Schedule& schedule_;
};

DataModeFactory select_balanced_mode(const DataModeRequest& request) {
  if (!request.config.parallel.balances_samples()) {
    return {};
  }
  return [](LocalRanks& ranks, Evaluator& evaluator) {
    return std::make_unique<BalancedMode>(ranks, evaluator);
  };
}

}  // namespace

extern const DataModeEntry dflop_data_mode = {.select = select_balanced_mode};

}  // namespace millrace
