// BatchSource: what the steps of a run train on. It makes the Feed of each segment.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "millrace/data/dataset.h"
#include "millrace/data/order.h"
#include "millrace/model/model.h"
#include "millrace/runtime/worker/feed.h"

namespace millrace {

// Steps count from 0 through all epochs of the run.
class BatchSource {
 public:
  virtual ~BatchSource() = default;

  virtual int64_t steps_per_epoch() const = 0;
  // Of all steps before `step`.
  virtual int64_t samples_before(int64_t step) const = 0;
  // The most steps that one feed has, from `first_step` on. By default, the rest of the epoch.
  virtual int64_t max_steps(int64_t first_step) const {
    return steps_per_epoch() - first_step % steps_per_epoch();
  }
  // Its step 0 is `first_step`, and each step has `parts` microbatches. It must not outlive this.
  virtual std::shared_ptr<const Feed> feed(int64_t first_step, int64_t parts) const = 0;
};

// Independent samples in a SampleOrder.
class DatasetSource : public BatchSource {
 public:
  // The dataset and the model outlive the source. `batch` is that of the order.
  DatasetSource(const Dataset& dataset, SampleOrder order, int64_t batch, uint64_t seed,
                const Model& model);

  int64_t steps_per_epoch() const override { return order_.steps_per_epoch(); }
  int64_t samples_before(int64_t step) const override;
  std::shared_ptr<const Feed> feed(int64_t first_step, int64_t parts) const override;

 protected:
  struct Epoch {
    const Dataset& dataset;
    const Dataset& augmented;  // the same, or its Dataset::in_epoch()
    std::shared_ptr<const std::vector<int64_t>> order;
    int64_t batch;
    const Model& model;
  };

 private:
  // Cuts the epoch's steps into microbatches. By default, a DatasetFeed.
  virtual std::unique_ptr<const Feed> epoch_feed(const Epoch& epoch, int64_t first_step,
                                                 int64_t parts) const;

  const Dataset& dataset_;
  SampleOrder order_;
  int64_t batch_;
  uint64_t seed_;
  const Model& model_;
};

}  // namespace millrace
