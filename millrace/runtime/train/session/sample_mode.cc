#include "millrace/runtime/train/session/sample_mode.h"

#include "millrace/base/error.h"

namespace millrace {

std::unique_ptr<BatchSource> SampleMode::source(const Dataset& train) const {
  const TrainConfig& config = setup_.train;
  return source_in_order(train,
                         SampleOrder(train.size(), config.batch, config.seed, config.drop_last));
}

std::unique_ptr<BatchSource> SampleMode::source_in_order(const Dataset& train,
                                                         const SampleOrder& order) const {
  if (setup_.balances_samples) {
    throw Error(ErrorCode::kUnsupported,
                "this build of Millrace has no method that balances a dataset's samples; set "
                "assignment = \"in-order\"")
        .at_key("parallel.assignment");
  }
  return std::make_unique<DatasetSource>(train, order, setup_.train.batch, setup_.train.seed,
                                         *setup_.model);
}

std::optional<DatasetSums> SampleMode::evaluate(const Dataset& dataset,
                                                const std::function<bool()>& stop_requested) {
  const LossSums sums = evaluator_.evaluate(dataset, setup_.train.batch, stop_requested);
  if (sums.samples != dataset.size()) {
    return std::nullopt;
  }
  return DatasetSums{.sums = sums};
}

std::vector<Tensors> SampleMode::predict(BatchStream& inputs,
                                         const std::function<bool()>& stop_requested) {
  return evaluator_.predict(inputs, stop_requested);
}

}  // namespace millrace
