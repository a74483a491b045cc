// SampleMode: the DataMode of independent samples, in one global order.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "millrace/runtime/train/session/data_mode.h"
#include "millrace/runtime/train/session/evaluator.h"

namespace millrace {

class SampleMode : public DataMode {
 public:
  SampleMode(const LocalRanks& ranks, Evaluator& evaluator)
      : setup_(ranks.setup()), evaluator_(evaluator) {}

  // Calls source_in_order().
  std::unique_ptr<BatchSource> source(const Dataset& train) const override;
  std::unique_ptr<BatchSource> source_in_order(const Dataset& train,
                                               const SampleOrder& order) const override;
  std::optional<DatasetSums> evaluate(const Dataset& dataset,
                                      const std::function<bool()>& stop_requested) override;
  std::vector<Tensors> predict(BatchStream& inputs,
                               const std::function<bool()>& stop_requested) override;

 protected:
  const SessionSetup& setup() const { return setup_; }

 private:
  const SessionSetup& setup_;
  Evaluator& evaluator_;
};

}  // namespace millrace
