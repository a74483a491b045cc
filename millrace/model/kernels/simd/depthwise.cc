// Depthwise convolution, and convolution in narrow groups. Each lane is a channel. The last few
// rows of the source are kept with their padding, so that a tap reads consecutive vectors for
// consecutive results, whatever the stride and dilation.
//
// In a group of 2^n channels, channel c reads the channels c ^ j for j < 2^n. Each j is a depthwise
// convolution whose results are so permuted, which happens in the registers.
#include <array>
#include <vector>

#include "millrace/model/kernels/convolution.h"
#include "millrace/model/kernels/simd/transpose.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace depthwise {
namespace {

constexpr int kVectors = kLanes == kLineFloats ? 1 : 2;
constexpr int64_t kBlock = kVectors * kLanes;  // channels that are computed together
constexpr int kMostPixels = 10 / kVectors;     // in a register tile

int64_t channels_of(const ConvShape& s) { return s.groups * s.in_channels; }

// Lane i of the result is lane i ^ j.
Vector exchange_lanes(Vector value, int64_t j) {
  const IntVector from = lane_numbers() ^ static_cast<int32_t>(j);
#if defined(__AVX512F__)
  return _mm512_maskz_permutexvar_ps(0xFFFF, __m512i(from), value);
#elif defined(__AVX2__)
  return _mm256_permutevar8x32_ps(value, __m256i(from));
#else
  return Vector{value[from[0]], value[from[1]], value[from[2]], value[from[3]]};
#endif
}

// Takes the channels of a register tile from their places for j to those for the next j, or back to
// their own after the last.
template <int kCount>
[[gnu::always_inline]] inline void advance_in_group(Vector (&tile)[kCount], int64_t j,
                                                    int64_t group) {
  const int64_t change = (j ^ (j + 1)) & (group - 1);
  if (change == 0) {
    return;
  }
#pragma GCC unroll 10
  for (int i = 0; i < kCount; ++i) {
    tile[i] = exchange_lanes(tile[i], change & (kLanes - 1));
    if (kLanes == 4 && change >= kLanes && i % 2 == 1) {
      std::swap(tile[i - 1], tile[i]);
    }
  }
}

// Offsets in the rows and the filters of one block.
struct Tap {
  int64_t source;
  int64_t filter;
};

// Filters as [blocks, j, taps, channels].
class Filters {
 public:
  explicit Filters(const ConvShape& shape)
      : s_(shape),
        size_(s_.in_channels * s_.taps()),
        memory_(round_up(channels_of(s_), kBlock) * size_) {
    std::fill_n(memory_.data(), round_up(channels_of(s_), kBlock) * size_, 0.0F);
  }

  int64_t group() const { return s_.in_channels; }
  float* of(int64_t channel, int64_t j) const {
    return memory_.data() + channel * size_ + j * s_.taps() * kBlock;
  }

  // Calls `visit` with each element and its index in the weight. The channels are the source's.
  template <typename Visit>
  void for_each(bool backward, Visit visit) const {
    const int64_t taps = s_.taps();
    for (int64_t c = 0; c < channels_of(s_); ++c) {
      for (int64_t j = 0; j < s_.in_channels; ++j) {
        const int64_t out = backward ? c : c ^ j;
        const int64_t first = out * size_ + ((out ^ j) & (s_.in_channels - 1)) * taps;
        float* own = of(c - c % kBlock, j) + c % kBlock;
        for (int64_t t = 0; t < taps; ++t) {
          visit(own[t * kBlock], first + t);
        }
      }
    }
  }

 private:
  const ConvShape& s_;
  int64_t size_;
  Scratch memory_;
};

// Which source position a result reads with each tap. Backward, the source is the output's
// gradient.
struct Axis {
  ConvAxis conv;
  bool backward;

  int64_t sources() const { return backward ? conv.out() : conv.size; }
  int64_t results() const { return backward ? conv.size : conv.out(); }
  // Results that lie result_step() apart use the same taps, on sources source_step() apart.
  int64_t source_step() const { return backward ? 1 : conv.stride; }
  int64_t result_step() const { return backward ? conv.stride : 1; }
  int64_t margin() const { return backward ? (conv.span() - 1) / conv.stride : conv.padding; }

  // Pairs of tap and source position, which may lie in the margin.
  std::vector<std::pair<int64_t, int64_t>> reads(int64_t result) const {
    std::vector<std::pair<int64_t, int64_t>> pairs;
    pairs.reserve(conv.kernel);
    for (int64_t tap = 0; tap < conv.kernel; ++tap) {
      const int64_t shift = tap * conv.dilation - conv.padding;
      if (!backward) {
        pairs.emplace_back(tap, result * conv.stride + shift);
      } else if ((result - shift) % conv.stride == 0) {
        pairs.emplace_back(tap, (result - shift) / conv.stride);
      }
    }
    return pairs;
  }
};

// Some results of one row, in all channels.
struct Tile {
  const std::vector<Tap>& taps;
  const float* rows;
  int64_t rows_stride;  // between blocks
  int64_t channels;
  int64_t first;  // the offset of the first result
  int64_t step;   // between results
  // Prefetched behind the arithmetic: the results that lie this far ahead, and a share of the next
  // source rows, of `ahead_blocks` per block of results.
  int64_t next_row;
  const float* ahead;
  int64_t ahead_blocks;

  template <int kPixels>
  [[gnu::always_inline]] void prefetch(int64_t channel, const float* results) const {
    for (int64_t i = 0; i < kPixels; ++i) {
      __builtin_prefetch(results + first + next_row + i * step + channel, 0, 2);
    }
    for (int64_t i = 0; i < kPixels * ahead_blocks; ++i) {
      __builtin_prefetch(ahead + channel * kPixels * ahead_blocks + i * kBlock, 0, 2);
    }
  }
};

// Walks over the results, and keeps the source rows that they read in a ring:
// [rows, blocks, positions by phase, channels].
class Sweep {
 public:
  Sweep(const ConvShape& shape, bool backward)
      : s_(shape),
        y_{s_.height, backward},
        x_{s_.width, backward},
        source_stride_(backward ? s_.strides.output : s_.strides.input),
        result_stride_(backward ? s_.strides.input : s_.strides.output),
        phase_(divide_up(x_.sources() + 2 * x_.margin() + 1, x_.source_step())),
        line_((phase_ * x_.source_step() | 1) * kBlock),
        row_(divide_up(channels_of(s_), kBlock) * line_),
        held_(std::min(y_.sources(), divide_up(s_.height.span(), y_.result_step())), nullptr),
        ring_(std::ssize(held_) * row_) {
    std::fill_n(ring_.data(), std::ssize(held_) * row_, 0.0F);
    for (int64_t x = 0; x < x_.sources(); ++x) {
      places_.push_back(place_of(x));
    }
    for (int64_t x = 0; x < std::min(x_.result_step(), x_.results()); ++x) {
      std::vector<Tap>& taps = row_taps_.emplace_back();
      for (const auto& [tap, source] : x_.reads(x)) {
        taps.push_back({place_of(source), tap * kBlock});
      }
    }
  }

  // Calls visit(pixels, tile).
  template <typename Visit>
  void run(const float* source, Visit visit) {
    std::vector<Tap> taps;
    const int64_t blocks = x_.source_step() * y_.source_step();
    next_ = source;
    for (int64_t row = 0; row < s_.batch * y_.results(); ++row) {
      const std::vector<Tap> rows = load_rows(source, row / y_.results(), row % y_.results());
      for (int64_t phase = 0; phase < std::ssize(row_taps_); ++phase) {
        taps.clear();
        for (const Tap& down : rows) {
          for (const Tap& across : row_taps_[phase]) {
            taps.push_back({down.source + across.source, down.filter + across.filter});
          }
        }
        const int64_t count = divide_up(x_.results() - phase, x_.result_step());
        const int64_t pixels = divide_up(count, divide_up(count, kMostPixels));
        const int64_t first = (row * x_.results() + phase) * result_stride_;
        const int64_t step = x_.result_step() * result_stride_;
        for (int64_t i = 0; i < count; i += pixels) {
          visit(std::min(pixels, count - i),
                Tile{taps, ring_.data() + i * kBlock, line_, channels_of(s_), first + i * step,
                     step, x_.results() * result_stride_, next_ + i * blocks * source_stride_,
                     phase == 0 ? blocks : 0});
        }
      }
    }
  }

 private:
  int64_t place_of(int64_t x) const {
    x += x_.margin();
    return (x % x_.source_step() * phase_ + x / x_.source_step()) * kBlock;
  }

  // Returns the vertical taps that lie inside the image.
  std::vector<Tap> load_rows(const float* source, int64_t image, int64_t result) {
    std::vector<Tap> rows;
    rows.reserve(s_.height.kernel);
    for (const auto& [tap, y] : y_.reads(result)) {
      if (y >= 0 && y < y_.sources()) {
        const int64_t slot = y % std::ssize(held_);
        const float* from = source + (image * y_.sources() + y) * x_.sources() * source_stride_;
        if (std::exchange(held_[slot], from) != from) {
          load_row(from, ring_.data() + slot * row_);
          next_ = from + x_.sources() * source_stride_;
        }
        rows.push_back({slot * row_, tap * s_.width.kernel * kBlock});
      }
    }
    return rows;
  }

  void load_row(const float* from, float* row) const {
    const int64_t channels = channels_of(s_);
    const int64_t line = line_;
    for (const int64_t place : places_) {
      float* to = row + place;
      int64_t c = 0;
      for (; c + kBlock <= channels; c += kBlock, to += line) {
        for (int64_t v = 0; v < kBlock; v += kLanes) {
          store(to + v, load(from + c + v));
        }
      }
      for (; c < channels; c += kLanes, to += kLanes) {
        store(to, load(from + c, channels - c));
      }
      from += source_stride_;
    }
  }

  const ConvShape& s_;
  Axis y_;
  Axis x_;
  int64_t source_stride_;
  int64_t result_stride_;
  int64_t phase_;  // positions
  int64_t line_;   // floats per row, vector and j
  int64_t row_;
  std::vector<const float*> held_;  // the source of each row of the ring
  Scratch ring_;
  const float* next_ = nullptr;             // the source row after the last one loaded
  std::vector<int64_t> places_;             // of a row's pixels in a line
  std::vector<std::vector<Tap>> row_taps_;  // the horizontal ones, by phase of the results
};

template <int kPixels>
struct Correlate {
  static void run(const Tile& tile, const Filters& filters, const float* bias, float* result) {
    const float* rows = tile.rows;
    for (int64_t c = 0; c < tile.channels; c += kBlock, rows += tile.rows_stride) {
      tile.prefetch<kPixels>(c, result);
      Vector sums[kPixels * kVectors];
#pragma GCC unroll 10
      for (int i = 0; i < kPixels * kVectors; ++i) {
        sums[i] = load(bias + c + i % kVectors * kLanes);
      }
      for (int64_t j = 0; j < filters.group(); ++j) {
        const float* filter = filters.of(c, j);
        for (const Tap& tap : tile.taps) {
#pragma GCC unroll 10
          for (int i = 0; i < kPixels * kVectors; ++i) {
            sums[i] += load(filter + tap.filter + i % kVectors * kLanes) *
                       load(rows + tap.source + i * kLanes);
          }
        }
        advance_in_group(sums, j, filters.group());
      }
      const bool whole = c + kBlock <= tile.channels;
      float last[kPixels * kBlock];
      float* to = whole ? result + tile.first + c : last;
      const int64_t step = whole ? tile.step : kBlock;
#pragma GCC unroll 10
      for (int i = 0; i < kPixels * kVectors; ++i) {
        store(to + i / kVectors * step + i % kVectors * kLanes, sums[i]);
      }
      if (!whole) {
        copy_rows(last, kBlock, kPixels, tile.channels - c, result + tile.first + c, tile.step);
      }
    }
  }
};

template <int kPixels>
struct AddProducts {
  static void run(const Tile& tile, const Filters& sums, const float* gradient) {
    const float* rows = tile.rows;
    for (int64_t c = 0; c < tile.channels; c += kBlock, rows += tile.rows_stride) {
      tile.prefetch<kPixels>(c, gradient);
      const float* from = gradient + tile.first + c;
      int64_t step = tile.step;
      float last[kPixels * kBlock];
      if (c + kBlock > tile.channels) {
        std::ranges::fill(last, 0.0F);
        copy_rows(from, step, kPixels, tile.channels - c, last, kBlock);
        from = last;
        step = kBlock;
      }
      Vector given[kPixels * kVectors];
#pragma GCC unroll 10
      for (int i = 0; i < kPixels * kVectors; ++i) {
        given[i] = load(from + i / kVectors * step + i % kVectors * kLanes);
      }
      for (int64_t j = 0; j < sums.group(); ++j) {
        float* filter = sums.of(c, j);
        for (const Tap& tap : tile.taps) {
          Vector parts[kVectors] = {};
#pragma GCC unroll 10
          for (int i = 0; i < kPixels * kVectors; ++i) {
            parts[i % kVectors] += given[i] * load(rows + tap.source + i * kLanes);
          }
          for (int v = 0; v < kVectors; ++v) {
            float* sum = filter + tap.filter + v * kLanes;
            store(sum, load(sum) + parts[v]);
          }
        }
        advance_in_group(given, j, sums.group());
      }
    }
  }
};

template <template <int> typename Operation, int... kIndex>
constexpr auto by_pixels(std::integer_sequence<int, kIndex...> /*indices*/) {
  return std::array{&Operation<kIndex + 1>::run...};
}

template <template <int> typename Operation>
constexpr auto kByPixels = by_pixels<Operation>(std::make_integer_sequence<int, kMostPixels>());

void correlate(const ConvShape& shape, bool backward, const float* source, const float* weight,
               const float* bias, float* result) {
  std::vector<float> addend(bias, bias + (bias == nullptr ? 0 : channels_of(shape)));
  addend.resize(round_up(channels_of(shape), kBlock));
  const Filters filters(shape);
  filters.for_each(backward, [weight](float& own, int64_t i) { own = weight[i]; });
  Sweep(shape, backward).run(source, [&](int64_t pixels, const Tile& tile) {
    kByPixels<Correlate>[pixels - 1](tile, filters, addend.data(), result);
  });
}

}  // namespace
}  // namespace depthwise

void depthwise_forward(const ConvShape& shape, const float* input, const float* weight,
                       const float* bias, float* output) {
  depthwise::correlate(shape, /*backward=*/false, input, weight, bias, output);
}

void depthwise_input_gradient(const ConvShape& shape, const float* gradient, const float* weight,
                              float* input_gradient) {
  depthwise::correlate(shape, /*backward=*/true, gradient, weight, nullptr, input_gradient);
}

void depthwise_weight_gradient(const ConvShape& shape, const float* input, const float* gradient,
                               float* sum) {
  const depthwise::Filters sums(shape);
  depthwise::Sweep(shape, /*backward=*/false)
      .run(input, [&](int64_t pixels, const depthwise::Tile& tile) {
        depthwise::kByPixels<depthwise::AddProducts>[pixels - 1](tile, sums, gradient);
      });
  sums.for_each(/*backward=*/false, [sum](float own, int64_t i) { sum[i] += own; });
}

}  // namespace millrace::kernels::MILLRACE_TARGET
