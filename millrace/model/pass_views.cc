#include "millrace/model/pass_views.h"

#include <ATen/ops/zeros.h>

#include <algorithm>
#include <utility>

#include "millrace/model/device.h"

namespace millrace {

PassViews::PassViews(const Stage& stage, const at::Tensor& flat)
    : PassViews(stage, flat, 0, stage.num_layers()) {}

PassViews::PassViews(const Stage& stage, const at::Tensor& flat, int first, int end)
    : flat_(flat), views_(stage.views(flat, first, end)) {
  const int64_t offset = stage.flat_range(first).first;
  std::vector<std::size_t> there;
  for (int l = first; l < end; ++l) {
    const Span span{stage.flat_range(l).first - offset, stage.flat_range(l).second - offset};
    if (stage.device_of(l).is_cpu() || span.begin == span.end) {
      continue;
    }
    there.push_back(static_cast<std::size_t>(l - first));
    if (!spans_.empty() && spans_.back().end == span.begin) {
      spans_.back().end = span.end;
    } else {
      spans_.push_back(span);
    }
  }
  if (there.empty()) {
    return;
  }
  copy_ = at::zeros(flat.sizes(), flat.options().device(stage.device()));
  WeightViews copies = stage.views(copy_, first, end);
  for (const std::size_t l : there) {
    views_[l] = std::move(copies[l]);
  }
}

void PassViews::upload() {
  for (const Span& span : spans_) {
    copy_.narrow(0, span.begin, span.end - span.begin)
        .copy_(flat_.narrow(0, span.begin, span.end - span.begin));
  }
}

void PassViews::collect(int64_t begin, int64_t end) {
  for (const Span& span : spans_) {
    const int64_t from = std::max(begin, span.begin);
    const int64_t size = std::min(end, span.end) - from;
    if (size > 0) {
      at::Tensor part = copy_.narrow(0, from, size);
      flat_.narrow(0, from, size).add_(on_host(part));
      part.zero_();
    }
  }
}

}  // namespace millrace
