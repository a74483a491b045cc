// StreamFeed: the Feed of one epoch of a BatchStream, over one or more segments.
//
// The thread that owns the stream calls the methods that are not const: it reads batches a little
// ahead of the ranks. A rank that asks for a step that has not arrived waits for it.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/data/stream.h"
#include "millrace/runtime/worker/feed.h"
#include "millrace/runtime/worker/feed/step_source.h"

namespace millrace {

class StreamFeed final : public Feed {
 public:
  // The stream has begun its epoch. It and the model outlive the feed.
  StreamFeed(BatchStream& stream, const Model& model)
      : Feed(1),
        whole_steps_(std::make_unique<WholeSteps>(stream)),
        source_(*whole_steps_),
        model_(model) {}
  StreamFeed(StepSource& source, const Model& model) : Feed(1), source_(source), model_(model) {}

  // Between segments: reads until `count` steps are here or the epoch ends, and returns how many
  // of them are.
  int64_t load(int64_t count);
  // Makes step `count` the next segment's step 0.
  void advance(int64_t count);

  // `num_readers`: the stages of all ranks here, which each call release().
  // `balances_rows`: the parts have balanced_sizes().
  void begin_segment(int64_t parts, std::size_t num_readers, int64_t steps_ahead,
                     bool balances_rows = false);
  // With several processes, after that: until advance(), rows are sent to these ranks.
  void route(MicrobatchRanks ranks);
  // Reads one batch if one is wanted within `timeout_s`. If the stream throws, the epoch ends there
  // and the exception is passed on.
  void serve(double timeout_s);
  // For a process without ranks: reads as if one of them were at `step`.
  void follow(int64_t step);
  // Forgets the sizes and settings of the steps before `step` that no rank needs any more.
  void forget_before(int64_t step);
  int64_t num_loaded() const;
  // Ends the wait in serve(). From any thread.
  void end_segment() const;
  // The same for one call of serve() only.
  void wake() const;
  // As step_samples(), but it returns nothing where that would wait. From any thread.
  std::optional<int64_t> poll_samples(int64_t step) const;

  int64_t step_samples(int64_t step) const override;
  Batch part(int64_t microbatch) const override;
  int64_t part_samples(int64_t microbatch) const override { return locate(microbatch).size; }
  int64_t first_place(int64_t microbatch) const override { return locate(microbatch).first; }
  bool is_prefetched() const override { return true; }
  std::vector<OptimizerSettings> groups(int64_t step) const override;
  void release(int rank, int stage, int64_t step) const override;

 private:
  struct ArrivedStep {
    int64_t samples;
    std::vector<OptimizerSettings> groups;
    std::vector<int64_t> sizes;  // of the parts; empty for the default
  };

  Part locate(int64_t microbatch) const;
  void add(SourcedStep input);
  void end_epoch();
  void send_rows(int64_t step, StepBatch& batch, const std::vector<int64_t>& sizes);
  void read_one(std::optional<double> timeout_s = {});
  int64_t num_arrived() const { return first_kept_ + std::ssize(steps_); }  // needs mutex_

  std::unique_ptr<WholeSteps> whole_steps_;
  StepSource& source_;
  const Model& model_;
  MicrobatchRanks ranks_;

  mutable std::mutex mutex_;
  mutable std::condition_variable arrived_;
  mutable std::condition_variable wanted_;
  std::deque<ArrivedStep> steps_;  // from step first_kept_
  int64_t first_kept_ = 0;
  // By step: those that a rank may still ask for.
  mutable std::map<int64_t, std::shared_ptr<StepBatch>> held_;
  bool balances_rows_ = false;
  bool is_divided_ = false;  // whether a segment has set the parts
  bool ended_ = false;
  std::size_t num_readers_ = 0;
  int64_t steps_ahead_ = 0;
  mutable std::map<std::pair<int, int>, int64_t> released_;  // by rank and stage
  mutable int64_t furthest_ = 0;                             // step that a rank has asked for
  mutable bool segment_ended_ = false;
  mutable bool woken_ = false;
};

}  // namespace millrace
