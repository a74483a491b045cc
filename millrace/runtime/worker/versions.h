// WeightVersions: the live versions of one stage's parameters, each a flat buffer of its own while
// an action still to come reads it. Obeys the schedule's annotation; decides nothing.
//
// One object a rank, used from that rank's thread.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <vector>

#include "millrace/core/action.h"
#include "millrace/model/stage.h"
#include "millrace/planning/schedule/steady_state.h"

namespace millrace {

class WeightVersions {
 public:
  // `initial` becomes version 0 of the first segment. Undefined under zero-3: versions are then
  // only counted, and read() throws.
  WeightVersions(const Stage& stage, at::Tensor initial);

  // Starts a segment: the newest weights become version 0, and those of `actions` (annotated) that
  // are of `stage` tell until when each version is read. `made` maps the versions that the
  // segment makes to those in `actions`. The last `num_aggregated` versions stay live. With
  // `extrapolated` = d above 0, read(v) and flat(v) give W(v) + d (W(v) - W(v-1)) from version 1
  // on. The newest W itself is then kept in one more buffer, and updated in place.
  void start(const ActionList& actions, int stage, const Repetition& made, int num_aggregated = 1,
             int64_t extrapolated = 0);

  // A version that an action reads, as passes see it, and its flat buffer. Throws kInternal when it
  // is not live.
  const WeightViews& read(int64_t version) const;
  const at::Tensor& flat(int64_t version) const;

  // The buffer that the STEP making `version` (newest + 1) writes to: the newest's own when no
  // later action reads that, else another one. Call made() after writing.
  at::Tensor& buffer_for(int64_t version);
  void made(int64_t version);
  // Replaces the newest version by the mean of the last `num_aggregated`, or of all that the
  // segment has had if those are fewer.
  void aggregate();

  at::Tensor& newest();
  const at::Tensor& newest() const;
  const WeightViews& newest_views() const;
  int64_t newest_version() const { return newest_version_; }
  int peak_live() const { return peak_live_; }  // versions, over all segments

  bool holds(const at::Tensor& tensor) const;  // it is a view of one of the buffers
  int64_t bytes() const;                       // of all buffers now

 private:
  struct Buffer {
    at::Tensor flat;
    WeightViews views;        // of `flat`
    int64_t version = kNone;  // kNone: free
  };
  Buffer& free_buffer();
  at::Tensor& reserve(int64_t version);
  Buffer& find(int64_t version);
  const Buffer& find(int64_t version) const;
  std::size_t last_read(int64_t listed_version) const;

  const Stage* stage_;
  std::vector<Buffer> buffers_;
  std::vector<std::size_t>
      last_read_;  // per version: one past the index of its last reader; 0: none
  std::vector<std::size_t> step_index_;  // per version made, from version 1: index of its STEP
  Repetition repetition_;
  int num_aggregated_ = 1;
  int64_t extrapolated_ = 0;
  Buffer exact_;  // the newest weights, once a segment has extrapolated; else undefined
  int64_t newest_version_ = 0;
  int64_t making_ = kNone;
  int peak_live_ = 1;
};

}  // namespace millrace
