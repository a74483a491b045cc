// PaddedFeed: balanced microbatches for a converted model with a padding mask. Samples of similar
// lengths share a microbatch, which is cut to its longest. Every process finds the same assignment
// without a message.
#pragma once

#include <cstdint>
#include <map>
#include <mutex>
#include <vector>

#include "millrace/runtime/worker/feed.h"

namespace millrace {

class PaddedFeed final : public Feed {
 public:
  // `whole` has one part per step. It and the model outlive the feed.
  PaddedFeed(const Feed& whole, int64_t parts, const Model& model);

  int64_t step_samples(int64_t step) const override { return whole_.step_samples(step); }
  Batch part(int64_t microbatch) const override;
  bool is_prefetched() const override { return whole_.is_prefetched(); }
  std::vector<OptimizerSettings> groups(int64_t step) const override { return whole_.groups(step); }
  void release(int rank, int stage, int64_t step) const override {
    whole_.release(rank, stage, step);
  }
  int64_t part_samples(int64_t microbatch) const override { return assigned(microbatch).samples; }
  int64_t first_place(int64_t microbatch) const override { return assigned(microbatch).first; }

 private:
  struct Assigned {
    int64_t first = 0;  // the samples of the step's earlier microbatches
    int64_t samples = 0;
    Batch batch{};
  };

  std::vector<Assigned> divide(int64_t step) const;
  Assigned assigned(int64_t microbatch) const;

  const Feed& whole_;
  int64_t num_parts_;
  const Model& model_;

  mutable std::mutex mutex_;
  mutable std::map<int64_t, std::vector<Assigned>> recent_;  // by step
};

}  // namespace millrace
