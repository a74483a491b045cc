// Feed: the samples of a segment's steps, cut the same way for any layout.
//
// A step has as many parts as microbatches: microbatch m of a feed of p parts is part m mod p of
// step m / p. By default their sizes are microbatch_sizes(). Shared by all ranks of a
// process; const methods are thread-safe.
#pragma once

#include <cstdint>
#include <memory>
#include <mutex>
#include <vector>

#include "millrace/core/run_config.h"
#include "millrace/data/dataset.h"
#include "millrace/data/order.h"
#include "millrace/model/model.h"

namespace millrace {

// 2 if one sample may give a batch norm layer a single value per channel; otherwise 1.
int64_t least_microbatch(const Model& model);
// An even split, larger parts first. The last parts stay empty where that is needed to give the
// others least_microbatch() samples.
std::vector<int64_t> microbatch_sizes(const Model& model, int64_t samples, int64_t parts);

class Feed {
 public:
  explicit Feed(int64_t parts) : parts_(parts) {}
  virtual ~Feed() = default;

  // Over all parts: what the update divides by. 0 past the end of the data.
  virtual int64_t step_samples(int64_t step) const = 0;
  // `microbatch` counts through all steps, and must have samples.
  virtual Batch part(int64_t microbatch) const = 0;
  // True if part() does no work that is worth a thread of its own.
  virtual bool is_prefetched() const { return false; }
  // The optimizer's settings that came with a step's batch; empty if none did.
  virtual std::vector<OptimizerSettings> groups(int64_t /*step*/) const { return {}; }
  // A stage of a rank will ask for no step before `step` any more.
  virtual void release(int /*rank*/, int /*stage*/, int64_t /*step*/) const {}

  // Samples of one part; may be 0 in a short step.
  virtual int64_t part_samples(int64_t microbatch) const { return find(microbatch).size; }
  // Place of the part's first sample in the minibatch of its step: what keys random draws.
  virtual int64_t first_place(int64_t microbatch) const { return find(microbatch).first; }
  // Adds what the layers of every stage need to know about a part, even if they do not load it.
  virtual void extend_context(int64_t /*microbatch*/, LayerContext& /*context*/) const {}

 protected:
  struct Part {
    int64_t step;
    int64_t first;  // within the step
    int64_t size;
  };
  Part find(int64_t microbatch) const;
  std::vector<int64_t> even_sizes(int64_t samples) const;
  int64_t parts_per_step() const { return parts_; }
  void set_parts(int64_t parts, const Model& model);

 private:
  int64_t parts_;
  int64_t least_samples_ = 1;
};

// Samples by index, in one global order.
class DatasetFeed final : public Feed {
 public:
  // Steps `first_step`.. of an epoch, step 0 of the feed being `first_step`. `order` are the
  // epoch's sample indices. `model` is needed if it is a converted one, and outlives the feed.
  DatasetFeed(const Dataset& dataset, std::vector<int64_t> order, int64_t batch, int64_t first_step,
              int64_t parts, at::ScalarType dtype, const Model* model = nullptr);
  // The same without a copy of the order, which the segments of an epoch share.
  DatasetFeed(const Dataset& dataset, std::shared_ptr<const std::vector<int64_t>> order,
              int64_t batch, int64_t first_step, int64_t parts, at::ScalarType dtype,
              const Model* model = nullptr);

  int64_t num_steps() const;
  int64_t step_samples(int64_t step) const override;
  // Throws what the dataset throws, with the sample's index where one sample alone is at fault.
  Batch part(int64_t microbatch) const override;

 private:
  Batch load(const Part& part) const;
  void blame_sample(const int64_t* indices, int64_t count) const;

  const Dataset* dataset_;
  std::shared_ptr<const std::vector<int64_t>> order_;
  int64_t batch_;
  int64_t first_step_;
  at::ScalarType dtype_;
  const Model* model_;

  // The last whole batch that a converted model asked for.
  mutable std::mutex mutex_;
  mutable int64_t whole_step_ = -1;
  mutable Batch whole_;
};

}  // namespace millrace
