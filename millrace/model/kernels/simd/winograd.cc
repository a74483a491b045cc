// Winograd convolution: F(4x4, 3x3) and F(2x2, 5x5). Each of a tile's 36 transformed elements takes
// one matrix product, of tiles by channels. The transforms work on vectors of channels.
//
// Tiles are processed in blocks, and each block a few output channels at a time. If one block holds
// all tiles, the transformed filters never exist as a whole; they are four times the weight's size.
#include <vector>

#include "millrace/model/kernels/convolution.h"
#include "millrace/model/kernels/simd/tile.h"
#include "millrace/model/kernels/simd/transpose.h"
#include "millrace/model/kernels/simd/winograd_transforms.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace winograd {
namespace {

constexpr int64_t kFiltersAtOnce = 16;  // between the weight's layout and the transforms

// 36 matrices of equal size. An odd number of cache lines apart, they use different cache sets.
class Transformed {
 public:
  Transformed(int64_t matrix_floats, int64_t copies = 1)
      : stride_((divide_up(matrix_floats, kLineFloats) | 1) * kLineFloats),
        copies_(copies),
        memory_(copies * kElements * stride_) {}

  int64_t stride() const { return stride_; }
  float* data(int64_t copy = 0) const {
    return memory_.data() + copy % copies_ * kElements * stride_;
  }

 private:
  int64_t stride_;
  int64_t copies_;
  Scratch memory_;
};

// How a convolution is cut up. A chunk is some whole images, and a block some of a chunk's tiles.
struct Tiling {
  Tiling(const ConvShape& shape, int64_t most_tiles)
      : step(kSide + 1 - shape.height.kernel),
        columns(divide_up(shape.width.out(), step)),
        per_image(divide_up(shape.height.out(), step) * columns),
        chunk(divide_up(shape.batch,
                        divide_up(shape.batch, std::max<int64_t>(1, most_tiles / per_image)))),
        block(divide_up(chunk * per_image, divide_up(chunk * per_image, most_tiles))),
        has_one_block(block == shape.batch * per_image),
        channels(std::min(
            round_up(shape.out_channels, kPanelColumns),
            round_up(divide_up(shape.schedule.filter_block, shape.in_channels), kPanelColumns))),
        channel_blocks(divide_up(shape.out_channels, channels)) {}

  int64_t step;     // between tiles, and the side of an output tile
  int64_t columns;  // of tiles
  int64_t per_image;
  int64_t chunk;
  int64_t block;
  bool has_one_block;
  int64_t channels;  // output channels that are computed together
  int64_t channel_blocks;
};

// A chunk of images with the channels last, in whole vectors. It is a copy unless the caller's
// images have that form. One more pixel, of zeros, stands for the padding.
class TiledImages {
 public:
  // `given_stride` is that of ConvStrides.
  TiledImages(const Tiling& tiling, int64_t channels, int64_t given_stride, ConvAxis height,
              ConvAxis width)
      : tiling_(tiling),
        channels_(channels),
        given_stride_(given_stride),
        in_place_(given_stride > 0 && channels % kLanes == 0),
        height_(height),
        width_(width),
        pixels_(height.size * width.size),
        memory_((in_place_ ? 1 : tiling.chunk * pixels_ + 1) * stride()),
        images_(memory_.data() + stride()) {
    std::fill_n(memory_.data(), stride(), 0.0F);
  }
  static TiledImages input(const Tiling& tiling, const ConvShape& s) {
    return {tiling, s.in_channels, s.strides.input, s.height, s.width};
  }
  static TiledImages output(const Tiling& tiling, const ConvShape& s) {
    return {tiling,
            s.out_channels,
            s.strides.output,
            {.size = s.height.out()},
            {.size = s.width.out()}};
  }

  int64_t stride() const { return round_up(channels_, kLanes); }

  // Starts the chunk that save() ends.
  void select(float* batch, int64_t first) {
    if (in_place_) {
      images_ = batch + first * pixels_ * given_stride_;
    }
  }
  void load(const float* batch, int64_t first, int64_t count) {
    select(const_cast<float*>(batch), first);  // a loaded chunk is only read
    for (int64_t n = 0; !in_place_ && n < count; ++n) {
      if (given_stride_ > 0) {
        copy_matrix({batch + (first + n) * pixels_ * given_stride_, given_stride_}, pixels_,
                    channels_, image(n), stride());
      } else {
        transpose(batch + (first + n) * channels_ * pixels_, pixels_, channels_, pixels_, image(n),
                  stride(), Write::kWholeVectors);
      }
    }
  }
  void save(float* batch, int64_t first, int64_t count) const {
    for (int64_t n = 0; !in_place_ && n < count; ++n) {
      if (given_stride_ > 0) {
        copy_rows(image(n), stride(), pixels_, channels_,
                  batch + (first + n) * pixels_ * given_stride_, given_stride_);
      } else {
        transpose(image(n), stride(), pixels_, channels_, batch + (first + n) * channels_ * pixels_,
                  pixels_, Write::kExact);
      }
    }
  }

  template <int kSize>
  std::array<float*, kSize * kSize> pixels_of(int64_t tile) const {
    float* pixels = image(tile / tiling_.per_image);
    const int64_t top = tile % tiling_.per_image / tiling_.columns * tiling_.step - height_.padding;
    const int64_t left = tile % tiling_.columns * tiling_.step - width_.padding;
    std::array<float*, kSize * kSize> result;
    for (int64_t y = top, i = 0; y < top + kSize; ++y) {
      for (int64_t x = left; x < left + kSize; ++x) {
        const bool inside = y >= 0 && y < height_.size && x >= 0 && x < width_.size;
        result[i++] = inside ? pixels + (y * width_.size + x) * pixel_stride() : memory_.data();
      }
    }
    return result;
  }

 private:
  int64_t pixel_stride() const { return in_place_ ? given_stride_ : stride(); }
  float* image(int64_t n) const { return images_ + n * pixels_ * pixel_stride(); }

  const Tiling& tiling_;
  int64_t channels_;
  int64_t given_stride_;
  bool in_place_;
  ConvAxis height_;
  ConvAxis width_;
  int64_t pixels_;
  Scratch memory_;
  float* images_;
};

struct Range {
  int64_t first;
  int64_t count;
};

// Transforms tiles into matrices of tiles by channels, whose rows are `row_stride` apart.
template <typename Transform>
void transform_tiles(const TiledImages& images, Range tiles, Range channels, float* to,
                     int64_t row_stride, int64_t matrix_stride) {
  for (int64_t t = 0; t < tiles.count; ++t, to += row_stride) {
    const auto pixels = images.pixels_of<Transform::kFrom>(tiles.first + t);
    for (int64_t c = 0; c < channels.count; c += kLanes) {
      transform_square<Transform>(
          [&](int i) { return load(pixels[i] + channels.first + c); },
          [&](int i, Vector value) { store(to + i * matrix_stride + c, value); });
    }
  }
}

// Output channels [first, first + count) of the block that starts at `first`.
Range channel_block(const ConvShape& shape, const Tiling& tiling, int64_t index) {
  const int64_t first = index * tiling.channels;
  return {first, std::min(tiling.channels, shape.out_channels - first)};
}

// With `flipped`, the weight and its stride are those of the convolution whose input gradient this
// one computes.
template <int kKernel>
class Correlation {
 public:
  Correlation(const ConvShape& shape, const float* weight, bool flipped, const float* bias)
      : s_(shape),
        tiling_(shape, shape.schedule.tile_block),
        weight_(weight),
        flipped_(flipped),
        bias_(bias, bias + (bias == nullptr ? 0 : shape.out_channels)),
        input_(TiledImages::input(tiling_, s_)),
        output_(TiledImages::output(tiling_, s_)),
        tiles_(tiling_.block * input_.stride()),
        filters_(s_.in_channels * tiling_.channels,
                 tiling_.has_one_block ? 1 : tiling_.channel_blocks),
        products_(tiling_.block * tiling_.channels) {
    bias_.resize(output_.stride());
  }

  void run(const float* input, float* output) {
    for (int64_t first = 0; first < s_.batch; first += tiling_.chunk) {
      const int64_t images = std::min(tiling_.chunk, s_.batch - first);
      input_.load(input, first, images);
      output_.select(output, first);
      for (int64_t t = 0; t < images * tiling_.per_image; t += tiling_.block) {
        run_block({t, std::min(tiling_.block, images * tiling_.per_image - t)},
                  first == 0 && t == 0);
      }
      output_.save(output, first, images);
    }
  }

 private:
  static constexpr int64_t kTaps = kKernel * kKernel;

  void run_block(Range tiles, bool is_first) const {
    transform_tiles<Interpolate>(input_, tiles, {0, s_.in_channels}, tiles_.data(), input_.stride(),
                                 tiles_.stride());
    for (int64_t b = 0; b < tiling_.channel_blocks; ++b) {
      const Range channels = channel_block(s_, tiling_, b);
      for (int64_t c = 0; is_first && c < channels.count; c += kPanelColumns) {
        transform_filters({channels.first + c, std::min(kPanelColumns, channels.count - c)},
                          filters_.data(b) + c * s_.in_channels);
      }
      multiply(tiles.count, b, is_first);
      fold_products(tiles, channels);
    }
  }

  // Into one panel of each matrix.
  void transform_filters(Range channels, float* to) const {
    const int64_t stride = filters_.stride();
    alignas(64) float taps[kFiltersAtOnce * kTaps * kPanelColumns];
    for (int64_t first = 0; first < s_.in_channels; first += kFiltersAtOnce) {
      const int64_t count = std::min(kFiltersAtOnce, s_.in_channels - first);
      read_filters({first, count}, channels, taps);
      for (int64_t k = 0; k < count; ++k, to += kPanelColumns) {
        const float* filter = taps + (k * kTaps + (flipped_ ? kTaps - 1 : 0)) * kPanelColumns;
        const int64_t step = flipped_ ? -kPanelColumns : kPanelColumns;
        for (int64_t c = 0; c < channels.count; c += kLanes) {
          transform_square<Evaluate<kKernel>>(
              [&](int i) { return load(filter + i * step + c); },
              [&](int i, Vector value) { store(to + i * stride + c, value); });
        }
      }
    }
  }

  // As [inputs, taps, kPanelColumns].
  void read_filters(Range inputs, Range outputs, float* to) const {
    if (!flipped_) {
      transpose(weight_ + (outputs.first * s_.in_channels + inputs.first) * kTaps,
                s_.in_channels * kTaps, outputs.count, inputs.count * kTaps, to, kPanelColumns,
                Write::kWholeVectors);
      return;
    }
    for (int64_t k = 0; k < inputs.count; ++k) {
      transpose(weight_ + (inputs.first + k) * s_.strides.weight + outputs.first * kTaps, kTaps,
                outputs.count, kTaps, to + k * kTaps * kPanelColumns, kPanelColumns,
                Write::kWholeVectors);
    }
  }

  Prefetcher weights_of(int64_t block) const {
    if (block == tiling_.channel_blocks) {
      return {};
    }
    const auto [first, count] = channel_block(s_, tiling_, block);
    return flipped_ ? Prefetcher({weight_ + first * kTaps, s_.strides.weight}, s_.in_channels,
                                 count * kTaps)
                    : Prefetcher({weight_ + first * s_.in_channels * kTaps}, 1,
                                 count * s_.in_channels * kTaps);
  }

  void multiply(int64_t tiles, int64_t block, bool is_first) const {
    const int64_t columns = round_up(channel_block(s_, tiling_, block).count, kLanes);
    Prefetcher ahead = is_first ? weights_of(block + 1) : Prefetcher();
    for (int64_t e = 0; e < kElements; ++e) {
      const float* filters = filters_.data(block) + e * filters_.stride();
      if (!is_first && e + 1 < kElements) {
        ahead = Prefetcher({filters + filters_.stride()}, 1, filters_.stride());
      }
      multiply_block({tiles, columns, s_.in_channels},
                     MatrixView{tiles_.data() + e * tiles_.stride(), input_.stride()},
                     {filters, kPanelColumns, s_.in_channels * kPanelColumns},
                     {products_.data() + e * products_.stride(), tiling_.channels}, &ahead);
    }
  }

  void fold_products(Range tiles, Range channels) const {
    const float* from = products_.data();
    const int64_t stride = products_.stride();
    for (int64_t t = 0; t < tiles.count; ++t, from += tiling_.channels) {
      const auto pixels = output_.pixels_of<kSide + 1 - kKernel>(tiles.first + t);
      for (int64_t c = 0; c < channels.count; c += kLanes) {
        const Vector bias = load(bias_.data() + channels.first + c);
        transform_square<Fold<kSide + 1 - kKernel>>(
            [&](int i) { return load(from + i * stride + c); },
            [&](int i, Vector value) { store(pixels[i] + channels.first + c, value + bias); });
      }
    }
  }

  const ConvShape s_;
  const Tiling tiling_;
  const float* weight_;
  bool flipped_;
  std::vector<float> bias_;
  TiledImages input_;
  TiledImages output_;
  Transformed tiles_;     // tiles by input channels
  Transformed filters_;   // input by output channels, in panels
  Transformed products_;  // tiles by output channels
};

template <int kKernel>
class WeightGradient {
 public:
  WeightGradient(const ConvShape& shape, float* sum)
      : s_(shape),
        tiling_(shape, 2 * shape.schedule.tile_block),
        sum_(sum),
        input_(TiledImages::input(tiling_, s_)),
        gradient_(TiledImages::output(tiling_, s_)),
        tile_stride_((divide_up(s_.in_channels, kLineFloats) | 1) * kLineFloats),
        tiles_(tiling_.block * tile_stride_),
        gradients_(tiling_.block * tiling_.channels),
        products_(s_.in_channels * tiling_.channels,
                  tiling_.has_one_block ? 1 : tiling_.channel_blocks) {}

  void run(const float* input, const float* gradient) {
    for (int64_t first = 0; first < s_.batch; first += tiling_.chunk) {
      const int64_t images = std::min(tiling_.chunk, s_.batch - first);
      const int64_t tiles = images * tiling_.per_image;
      input_.load(input, first, images);
      gradient_.load(gradient, first, images);
      for (int64_t t = 0; t < tiles; t += tiling_.block) {
        run_block({t, std::min(tiling_.block, tiles - t)}, first == 0 && t == 0,
                  first + images == s_.batch && t + tiling_.block >= tiles);
      }
    }
  }

 private:
  static constexpr int64_t kTaps = kKernel * kKernel;

  void run_block(Range tiles, bool is_first, bool is_last) const {
    transform_tiles<Interpolate>(input_, tiles, {0, s_.in_channels}, tiles_.data(), tile_stride_,
                                 tiles_.stride());
    for (int64_t b = 0; b < tiling_.channel_blocks; ++b) {
      const Range channels = channel_block(s_, tiling_, b);
      transform_tiles<Evaluate<kSide + 1 - kKernel>>(gradient_, tiles, channels, gradients_.data(),
                                                     tiling_.channels, gradients_.stride());
      float* sum = sum_ + channels.first * s_.in_channels * kTaps;
      Prefetcher ahead({sum}, is_last ? 1 : 0, channels.count * s_.in_channels * kTaps);
      for (int64_t e = 0; e < kElements; ++e) {
        const ProductOutput output{products_.data(b) + e * products_.stride(), tiling_.channels};
        multiply_block({s_.in_channels, round_up(channels.count, kLanes), tiles.count},
                       MatrixView{tiles_.data() + e * tiles_.stride(), 1, tile_stride_},
                       Panels::of(gradients_.data() + e * gradients_.stride(), tiling_.channels),
                       is_first ? output : output.accumulating(), &ahead);
      }
      for (int64_t c = 0; is_last && c < channels.count; c += kPanelColumns) {
        fold_filters(products_.data(b) + c, std::min(kPanelColumns, channels.count - c),
                     sum + c * s_.in_channels * kTaps);
      }
    }
  }

  void fold_filters(const float* from, int64_t channels, float* sum) const {
    const int64_t stride = products_.stride();
    alignas(64) float taps[kFiltersAtOnce * kTaps * kPanelColumns];
    for (int64_t first = 0; first < s_.in_channels; first += kFiltersAtOnce) {
      const int64_t count = std::min(kFiltersAtOnce, s_.in_channels - first);
      for (int64_t k = 0; k < count; ++k, from += tiling_.channels) {
        for (int64_t c = 0; c < channels; c += kLanes) {
          transform_square<Fold<kKernel>>([&](int i) { return load(from + i * stride + c); },
                                          [&](int i, Vector value) {
                                            store(taps + (k * kTaps + i) * kPanelColumns + c,
                                                  value);
                                          });
        }
      }
      transpose(taps, kPanelColumns, count * kTaps, channels, sum + first * kTaps,
                s_.in_channels * kTaps, Write::kAdd);
    }
  }

  const ConvShape s_;
  const Tiling tiling_;
  float* sum_;
  TiledImages input_;
  TiledImages gradient_;
  int64_t tile_stride_;
  Transformed tiles_;      // tiles by input channels
  Transformed gradients_;  // tiles by output channels
  Transformed products_;   // input by output channels
};

void correlate(const ConvShape& shape, const float* input, const float* weight, bool flipped,
               const float* bias, float* output) {
  if (shape.height.kernel == 3) {
    Correlation<3>(shape, weight, flipped, bias).run(input, output);
  } else {
    Correlation<5>(shape, weight, flipped, bias).run(input, output);
  }
}

}  // namespace
}  // namespace winograd

void winograd_forward(const ConvShape& shape, const float* input, const float* weight,
                      const float* bias, float* output) {
  winograd::correlate(shape, input, weight, /*flipped=*/false, bias, output);
}

void winograd_input_gradient(const ConvShape& shape, const float* gradient, const float* weight,
                             float* input_gradient) {
  const auto reversed = [](const ConvAxis& axis) {  // the padding may be negative
    return ConvAxis{axis.out(), axis.kernel, 1, axis.kernel - 1 - axis.padding};
  };
  winograd::correlate({shape.batch,
                       shape.out_channels,
                       shape.in_channels,
                       reversed(shape.height),
                       reversed(shape.width),
                       shape.schedule,
                       {shape.strides.output, shape.strides.input, shape.weight_stride()}},
                      gradient, weight, /*flipped=*/true, nullptr, input_gradient);
}

void winograd_weight_gradient(const ConvShape& shape, const float* input, const float* gradient,
                              float* sum) {
  if (shape.height.kernel == 3) {
    winograd::WeightGradient<3>(shape, sum).run(input, gradient);
  } else {
    winograd::WeightGradient<5>(shape, sum).run(input, gradient);
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
