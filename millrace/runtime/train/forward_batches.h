// How evaluation and prediction cut their batches, so that a rank runs no more samples at once than
// in training. A converted model's batches stay whole: its graphs return one loss for a batch.
#pragma once

#include <cstdint>
#include <optional>

#include "millrace/core/plan.h"
#include "millrace/data/stream.h"
#include "millrace/model/model.h"

namespace millrace {

// The size of the microbatches of a batch of so many samples.
int64_t forward_microbatch_size(const Model& model, const Plan& plan, int64_t samples);

// The rest of a stream's epoch, one microbatch at a time. The arguments outlive it.
class MicrobatchStream final : public BatchStream {
 public:
  MicrobatchStream(BatchStream& stream, const Model& model, const Plan& plan)
      : stream_(stream), model_(model), plan_(plan) {}

  void begin(int64_t epoch, int64_t skipped) override;
  std::optional<StepInput> next() override;

 private:
  BatchStream& stream_;
  const Model& model_;
  const Plan& plan_;
  std::optional<StepInput> whole_;
  int64_t first_ = 0;  // of the next microbatch, within `whole_`
};

}  // namespace millrace
