// PassViews: a flat buffer of a stage as its passes see it. Layers that compute on the host get
// views of the buffer itself, those on a device views of a copy there. On a stage that is all on
// the host there is no copy, and nothing here takes time.
//
// One thread at a time, the rank's.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <vector>

#include "millrace/model/stage.h"

namespace millrace {

class PassViews {
 public:
  PassViews() = default;  // of no buffer: get() is empty
  // The copy starts at zero. Shares memory with `flat`.
  PassViews(const Stage& stage, const at::Tensor& flat);
  // Of layers [first, end) and their part of the buffer. Layers and elements count from its start.
  PassViews(const Stage& stage, const at::Tensor& flat, int first, int end);

  const WeightViews& get() const { return views_; }

  // Of weights: the copy becomes equal to the buffer.
  void upload();
  // Of sums, elements [begin, end): the buffer gets what passes added to the copy, which is zero
  // again.
  void collect(int64_t begin, int64_t end);

 private:
  struct Span {
    int64_t begin;
    int64_t end;
  };

  at::Tensor flat_;
  at::Tensor copy_;          // undefined: all layers compute on the host
  std::vector<Span> spans_;  // of the copy that layers use, ascending
  WeightViews views_;
};

}  // namespace millrace
