// Attention on several threads (parallel.h).
#include "millrace/model/kernels/attention.h"

#include <algorithm>
#include <functional>
#include <memory>

#include "millrace/model/kernels/parallel.h"

namespace millrace::kernels {
namespace {

// Groups are split only if whole ones would leave a thread idle for long.
HeadShare head_division(const Threads& threads, const Attention& a) {
  const int64_t count = std::min(threads.count, a.batch * a.heads);
  const int64_t groups = a.batch * a.key_heads;
  return {0, count, a.heads > a.key_heads && groups % count != 0 && groups < 4 * count};
}

void for_head_shares(const Threads& threads, const Attention& a, HeadShare division,
                     const std::function<void(HeadShare)>& visit) {
  const auto scores = static_cast<double>(a.batch * a.heads * a.queries * a.keys);
  const double flops =
      4 * scores * static_cast<double>(a.width) / static_cast<double>(division.count);
  for_ranges(threads, {division.count, flops}, [&](WorkRange range) {
    for (int64_t index = range.first; index < range.end(); ++index) {
      visit({index, division.count, division.splits_groups});
    }
  });
}

// A gradient of keys or values with an entry per query head.
class UngroupedGradient {
 public:
  UngroupedGradient(const Attention& attention, int64_t width)
      : a_(attention),
        width_(width),
        memory_(std::make_unique_for_overwrite<float[]>(a_.batch * a_.heads * a_.keys * width)) {}

  Heads<float> heads() const {
    return {memory_.get(), a_.heads * a_.keys * width_, a_.keys * width_, width_};
  }

  // In the kernel's order.
  void sum_groups(WorkRange keys, const Heads<float>& sums) const {
    const int64_t group = a_.heads / a_.key_heads;
    for (int64_t n = 0; n < a_.batch; ++n) {
      for (int64_t h = 0; h < a_.heads; ++h) {
        for (int64_t j = keys.first; j < keys.end(); ++j) {
          const float* row = heads().row(n, h, j);
          float* sum = sums.row(n, h / group, j);
          if (h % group == 0) {
            std::copy_n(row, width_, sum);
          } else {
            std::transform(row, row + width_, sum, sum, std::plus());
          }
        }
      }
    }
  }

 private:
  const Attention& a_;
  int64_t width_;
  std::unique_ptr<float[]> memory_;
};

}  // namespace

void parallel_attention_forward(const Threads& threads, const Attention& attention,
                                const Heads<float>& output, float* log_sums) {
  for_head_shares(threads, attention, head_division(threads, attention),
                  [&](HeadShare share) { attention_forward(attention, output, log_sums, share); });
}

void parallel_attention_backward(const Threads& threads, const Attention& attention,
                                 const Heads<const float>& output, const float* log_sums,
                                 const AttentionGradients& gradients) {
  const HeadShare division = head_division(threads, attention);
  const auto run = [&](const AttentionGradients& results) {
    for_head_shares(threads, attention, division, [&](HeadShare share) {
      attention_backward(attention, output, log_sums, results, share);
    });
  };
  if (!division.splits_groups) {
    run(gradients);
    return;
  }
  const UngroupedGradient key(attention, attention.width);
  const UngroupedGradient value(attention, attention.value_width);
  run({gradients.output, gradients.query, key.heads(), value.heads(), gradients.scores});
  const auto elements =
      static_cast<double>(2 * attention.batch * attention.heads * attention.width);
  for_ranges(threads, {attention.keys, elements * kElementFlops}, [&](WorkRange keys) {
    key.sum_groups(keys, gradients.key);
    value.sum_groups(keys, gradients.value);
  });
}

}  // namespace millrace::kernels
