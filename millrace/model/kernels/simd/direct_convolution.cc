// Convolution as a matrix product of pixels by channels. The matrix of patches is never built: the
// product reads the padded images through tables of offsets. Layout, kernel size, stride and
// dilation only change the tables, and few input channels waste no lanes.
#include <vector>

#include "millrace/model/kernels/convolution.h"
#include "millrace/model/kernels/simd/tile.h"
#include "millrace/model/kernels/simd/transpose.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

using Offsets = std::vector<int64_t>;

Offsets multiples(int64_t count, int64_t step) {
  Offsets offsets(count);
  for (int64_t i = 0; i < count; ++i) {
    offsets[i] = i * step;
  }
  return offsets;
}

// Every sum of one offset from each list; the last list varies fastest.
Offsets grid(const Offsets& outer, const Offsets& middle, const Offsets& inner) {
  Offsets offsets;
  offsets.reserve(outer.size() * middle.size() * inner.size());
  for (const int64_t a : outer) {
    for (const int64_t b : middle) {
      for (const int64_t c : inner) {
        offsets.push_back(a + b + c);
      }
    }
  }
  return offsets;
}

int64_t images_per_chunk(const ConvShape& s) {
  return divide_up(s.batch, divide_up(s.batch, divide_up(s.schedule.pixel_block, s.out_pixels())));
}

int64_t panel_width_for(const ConvSchedule& schedule, int64_t columns) {
  if (schedule.tile_vectors > 0) {
    return std::min(schedule.tile_vectors, kMaxTileVectors) * kLanes;
  }
  // Three vectors in one panel are faster than two and one.
  return divide_up(columns, kLanes) == 3 ? 3 * kLanes : kPanelColumns;
}

struct PaddedAxis {
  int64_t size;
  int64_t before;
  int64_t padded;
};

// A few images with zeros around them, in the layout that they came in.
class PaddedImages {
 public:
  // `given_stride` is that of ConvStrides.
  PaddedImages(int64_t images, int64_t channels, int64_t given_stride, PaddedAxis height,
               PaddedAxis width)
      : channels_(channels),
        given_stride_(given_stride),
        pixel_(std::max<int64_t>(1, given_stride)),
        height_(height),
        width_(width) {
    if (height.padded == height.size && width.padded == width.size) {
      return;
    }
    if (given_stride > 0) {  // an odd number of lines apart, pixels use different cache sets
      pixel_ = channels + (channels % (4 * kLineFloats) == 0 ? kLineFloats : 0);
    }
    copy_.resize(images * image());
  }

  // The strides.
  int64_t pixel() const { return pixel_; }
  int64_t row() const { return width_.padded * pixel_; }
  int64_t channel() const { return given_stride_ > 0 ? 1 : plane(); }
  int64_t image() const { return planes() * plane(); }

  const float* load(const float* batch, int64_t first, int64_t count) {
    const int64_t step = std::max<int64_t>(1, given_stride_);
    const float* from = batch + first * planes() * height_.size * width_.size * step;
    if (copy_.empty()) {
      return from;
    }
    const int64_t per_pixel = channels_ / planes();
    for (int64_t p = 0; p < count * planes(); ++p) {
      float* to = copy_.data() + p * plane() + height_.before * row() + width_.before * pixel_;
      for (int64_t y = 0; y < height_.size; ++y, from += width_.size * step) {
        copy_rows(from, step, width_.size, per_pixel, to + y * row(), pixel_);
      }
    }
    return copy_.data();
  }

 private:
  int64_t planes() const { return given_stride_ > 0 ? 1 : channels_; }
  int64_t plane() const { return height_.padded * row(); }

  int64_t channels_;
  int64_t given_stride_;
  int64_t pixel_;
  PaddedAxis height_;
  PaddedAxis width_;
  std::vector<float> copy_;
};

// The patches of a chunk of input images: a row per output pixel, a column per weight of a filter.
struct Patches {
  explicit Patches(const ConvShape& s)
      : chunk(images_per_chunk(s)),
        images(chunk, s.in_channels, s.strides.input,
               {s.height.size, s.height.padding, s.height.size + 2 * s.height.padding},
               {s.width.size, s.width.padding, s.width.size + 2 * s.width.padding}),
        pixels(grid(multiples(chunk, images.image()),
                    multiples(s.height.out(), s.height.stride * images.row()),
                    multiples(s.width.out(), s.width.stride * images.pixel()))),
        weights(grid(multiples(s.in_channels, images.channel()),
                     multiples(s.height.kernel, s.height.dilation * images.row()),
                     multiples(s.width.kernel, s.width.dilation * images.pixel()))) {}

  int64_t chunk;
  PaddedImages images;
  Offsets pixels;
  Offsets weights;
};

void multiply_gathered(const ConvSchedule& schedule, const ProductSize& size,
                       const GatheredMatrix& left, const Panels& right,
                       const ProductOutput& output) {
  const int64_t depth = divide_up(size.depth, divide_up(size.depth, schedule.depth_block));
  const int64_t columns = divide_up(schedule.column_block, kPanelColumns) * right.width;
  const int64_t depth_blocks = divide_up(size.depth, depth);
  const int64_t column_blocks = divide_up(size.columns, columns);
  for (int64_t b = 0; b < depth_blocks * column_blocks; ++b) {
    const int64_t j = columns * (schedule.depth_outermost ? b % column_blocks : b / depth_blocks);
    const int64_t k = depth * (schedule.depth_outermost ? b / column_blocks : b % depth_blocks);
    multiply_block(
        {size.rows, std::min(columns, size.columns - j), std::min(depth, size.depth - k)},
        left.from(0, k), right.from(k, j), (k == 0 ? output : output.accumulating()).from(0, j));
  }
}

// Writes a product whose rows are the pixels of images as [images, size.columns, pixels].
void multiply_to_images(const ConvSchedule& schedule, const ProductSize& size,
                        const GatheredMatrix& left, const Panels& right, const float* bias,
                        int64_t pixels, float* images) {
  const int64_t channels = round_up(size.columns, kLanes);
  const int64_t block =
      divide_up(size.rows, std::max<int64_t>(1, size.rows / schedule.pixel_block));
  const Scratch product(block * channels);
  std::vector<float> addend(bias, bias + (bias == nullptr ? 0 : size.columns));
  addend.resize(channels);
  for (int64_t first = 0; first < size.rows; first += block) {
    const int64_t end = std::min(size.rows, first + block);
    multiply_gathered(schedule, {end - first, channels, size.depth}, left.from(first, 0), right,
                      {product.data(), channels, bias == nullptr ? nullptr : addend.data(), 0});
    for (int64_t i = first, count = 0; i < end; i += count) {
      count = std::min(end - i, pixels - i % pixels);
      transpose(product.data() + (i - first) * channels, channels, count, size.columns,
                images + i / pixels * size.columns * pixels + i % pixels, pixels, Write::kExact);
    }
  }
}

// Likewise for channels-last images.
void multiply_to_pixels(const ConvSchedule& schedule, const ProductSize& size,
                        const GatheredMatrix& left, const Panels& right,
                        const ProductOutput& output) {
  const int64_t block =
      divide_up(size.rows, std::max<int64_t>(1, size.rows / schedule.pixel_block));
  for (int64_t first = 0; first < size.rows; first += block) {
    multiply_gathered(schedule, {std::min(block, size.rows - first), size.columns, size.depth},
                      left.from(first, 0), right, output.from(first, 0));
  }
}

// The input positions `first`, `first` + stride, and so on are read by the same taps. Their
// gradient is a convolution of the output's, without stride.
struct Phase {
  int64_t first;
  int64_t count;
  Offsets taps;
  Offsets shifts;  // per tap: the padded output position that reads `first` with it
};

PaddedAxis padded_gradient(const ConvAxis& axis) {
  const int64_t before =
      divide_up(std::max<int64_t>(0, axis.span() - 1 - axis.padding), axis.stride);
  const int64_t read = (axis.size - 1 + axis.padding) / axis.stride + 1;
  return {axis.out(), before, before + std::max(axis.out(), read)};
}

// Those with taps. The shifts are multiplied by `unit`.
std::vector<Phase> phases_of(const ConvAxis& axis, int64_t unit) {
  std::vector<Phase> phases;
  for (int64_t first = 0; first < std::min(axis.stride, axis.size); ++first) {
    Phase phase{first, divide_up(axis.size - first, axis.stride), {}, {}};
    for (int64_t tap = 0; tap < axis.kernel; ++tap) {
      if (const int64_t at = first + axis.padding - tap * axis.dilation; at % axis.stride == 0) {
        phase.taps.push_back(tap);
        phase.shifts.push_back((at / axis.stride + padded_gradient(axis).before) * unit);
      }
    }
    if (!phase.taps.empty()) {
      phases.push_back(phase);
    }
  }
  return phases;
}

class InputGradient {
 public:
  InputGradient(const ConvShape& shape, const float* weight)
      : s_(shape),
        chunk_(images_per_chunk(s_)),
        images_(chunk_, s_.out_channels, s_.strides.output, padded_gradient(s_.height),
                padded_gradient(s_.width)),
        width_(panel_width_for(s_.schedule, s_.in_channels)),
        packed_(s_.out_channels * s_.taps() * round_up(s_.in_channels, width_)) {
    int64_t first_row = 0;
    for (const Phase& y : phases_of(s_.height, images_.row())) {
      for (const Phase& x : phases_of(s_.width, images_.pixel())) {
        Offsets tap_rows = y.taps;
        std::ranges::for_each(tap_rows, [this](int64_t& tap) { tap *= s_.width.kernel; });
        parts_.push_back(
            {y, x, first_row, grid({0}, tap_rows, x.taps),
             grid(multiples(chunk_, images_.image()), multiples(y.count, images_.row()),
                  multiples(x.count, images_.pixel())),
             grid(multiples(s_.out_channels, images_.channel()), y.shifts, x.shifts)});
        first_row += std::ssize(parts_.back().weights);
      }
    }
    pack(weight);
  }

  void run(const float* gradient, float* result) {
    const Scratch dense(has_stride() ? chunk_ * s_.in_channels * s_.in_pixels() : 0);
    int64_t covered = 0;
    for (const Part& part : parts_) {
      covered += part.y.count * part.x.count;
    }
    for (int64_t first = 0; first < s_.batch; first += chunk_) {
      const int64_t count = std::min(chunk_, s_.batch - first);
      const float* padded = images_.load(gradient, first, count);
      if (covered < s_.in_pixels()) {
        clear(count, result + first * s_.in_image());
      }
      for (const Part& part : parts_) {
        run_part(part, padded, count, dense.data(), result + first * s_.in_image());
      }
    }
  }

 private:
  struct Part {
    Phase y;
    Phase x;
    int64_t first_row;  // in the packed weights
    Offsets taps;       // in a filter
    Offsets pixels;
    Offsets weights;
  };

  bool has_stride() const { return s_.height.stride > 1 || s_.width.stride > 1; }

  void clear(int64_t images, float* result) const {
    if (!s_.is_channels_last()) {
      std::fill_n(result, images * s_.in_image(), 0.0F);
      return;
    }
    for (int64_t p = 0; p < images * s_.in_pixels(); ++p) {
      std::fill_n(result + p * s_.strides.input, s_.in_channels, 0.0F);
    }
  }

  void run_part(const Part& part, const float* padded, int64_t images, float* dense,
                float* result) const {
    const int64_t pixels = part.y.count * part.x.count;
    const ProductSize size{images * pixels, s_.in_channels, std::ssize(part.weights)};
    const GatheredMatrix left{padded, part.pixels.data(), part.weights.data()};
    const Panels right =
        Panels{packed_.data(), width_, s_.out_channels * s_.taps() * width_, width_}.from(
            part.first_row, 0);
    if (!s_.is_channels_last()) {
      multiply_to_images(s_.schedule, size, left, right, nullptr, pixels,
                         has_stride() ? dense : result);
      scatter(part, dense, has_stride() ? images * s_.in_channels : 0, result);
    } else if (has_stride()) {
      multiply_to_pixels(s_.schedule, size, left, right, {dense, s_.in_channels});
      scatter_pixels(part, dense, images, result);
    } else {
      multiply_to_pixels(s_.schedule, size, left, right, {result, s_.strides.input});
    }
  }

  // Rows by part, output channel and tap; a column per input channel.
  void pack(const float* weight) const {
    const Scratch by_tap(s_.taps() * width_);
    for (int64_t o = 0; o < s_.out_channels; ++o) {
      for (int64_t c = 0; c < s_.in_channels; c += width_) {
        const int64_t channels = std::min(width_, s_.in_channels - c);
        transpose(weight + o * s_.weight_stride() + c * s_.taps(), s_.taps(), channels, s_.taps(),
                  by_tap.data(), width_, Write::kWholeVectors);
        for (const Part& part : parts_) {
          float* to = packed_.data() + c * s_.out_channels * s_.taps() +
                      (part.first_row + o * std::ssize(part.taps)) * width_;
          for (const int64_t tap : part.taps) {
            for (int64_t j = 0; j < channels; j += kLanes) {
              store(to + j, load(by_tap.data() + tap * width_ + j));
            }
            to += width_;
          }
        }
      }
    }
  }

  void scatter(const Part& part, const float* from, int64_t planes, float* result) const {
    for (int64_t p = 0; p < planes; ++p) {
      for (int64_t y = part.y.first; y < s_.height.size; y += s_.height.stride) {
        float* row = result + (p * s_.height.size + y) * s_.width.size;
        for (int64_t x = part.x.first; x < s_.width.size; x += s_.width.stride) {
          row[x] = *from++;
        }
      }
    }
  }

  void scatter_pixels(const Part& part, const float* from, int64_t images, float* result) const {
    for (int64_t n = 0; n < images; ++n) {
      for (int64_t y = part.y.first; y < s_.height.size; y += s_.height.stride) {
        const int64_t pixel = (n * s_.height.size + y) * s_.width.size + part.x.first;
        copy_rows(from, s_.in_channels, part.x.count, s_.in_channels,
                  result + pixel * s_.strides.input, s_.width.stride * s_.strides.input);
        from += part.x.count * s_.in_channels;
      }
    }
  }

  const ConvShape s_;
  int64_t chunk_;
  PaddedImages images_;
  int64_t width_;  // of a panel
  Scratch packed_;
  std::vector<Part> parts_;
};

// The transposed patches times the gradient, a block of pixels at a time. With many channels each
// tap has its own product, so that the rows of a tile share their cache lines.
void channels_last_weight_gradient(const ConvShape& s, const float* input, const float* gradient,
                                   float* sum) {
  Patches patches(s);
  const int64_t rows = std::ssize(patches.weights);
  const int64_t products = s.in_channels >= kLineFloats ? s.taps() : 1;
  const Offsets offsets = products == 1 ? patches.weights : multiples(s.in_channels, 1);
  const int64_t width = panel_width_for(s.schedule, s.out_channels);
  const int64_t block =
      std::min(round_up(s.out_channels, width), round_up(s.schedule.column_block, width));
  const int64_t most_depth = std::min(s.schedule.depth_block, patches.chunk * s.out_pixels());
  const Scratch packed(most_depth * block);
  const Scratch product(rows * block);
  for (int64_t c = 0; c < s.out_channels; c += block) {
    const int64_t channels = std::min(block, s.out_channels - c);
    for (int64_t first = 0; first < s.batch; first += patches.chunk) {
      const int64_t count = std::min(patches.chunk, s.batch - first);
      const int64_t pixels = count * s.out_pixels();
      const float* images = patches.images.load(input, first, count);
      const MatrixView given{gradient + first * s.out_image() + c, s.strides.output};
      const int64_t step = divide_up(pixels, divide_up(pixels, most_depth));
      for (int64_t k = 0; k < pixels; k += step) {
        const int64_t depth = std::min(step, pixels - k);
        const Panels right = pack_panels(given.from(k, 0), depth, channels, packed.data(), width);
        Prefetcher ahead;
        if (k + step < pixels && s.taps() == 1) {  // only without padding is the input still cold
          ahead = {{images + patches.pixels[k + step], patches.images.pixel()},
                   std::min(step, pixels - k - step),
                   s.in_channels};
        }
        for (int64_t p = 0; p < products; ++p) {
          const ProductOutput output{product.data() + p * block, products * block};
          multiply_block({std::ssize(offsets), round_up(channels, kLanes), depth},
                         GatheredMatrix{images + patches.weights[p], offsets.data(),
                                        patches.pixels.data() + k},
                         right, first + k == 0 ? output : output.accumulating(), &ahead);
        }
      }
    }
    for (int64_t j = 0; j < channels; j += kLanes) {  // a few sequential streams into the sum
      transpose(product.data() + j, block, rows, std::min(kLanes, channels - j),
                sum + (c + j) * rows, rows, Write::kAdd);
    }
  }
}

}  // namespace

void direct_forward(const ConvShape& shape, const float* input, const float* weight,
                    const float* bias, float* output) {
  Patches patches(shape);
  const int64_t depth = std::ssize(patches.weights);
  const int64_t pixels = shape.out_pixels();
  const int64_t width = panel_width_for(shape.schedule, shape.out_channels);
  const Scratch packed(depth * round_up(shape.out_channels, width));
  const Panels filters =
      pack_panels({weight, 1, depth}, depth, shape.out_channels, packed.data(), width);
  for (int64_t first = 0; first < shape.batch; first += patches.chunk) {
    const int64_t count = std::min(patches.chunk, shape.batch - first);
    const ProductSize size{count * pixels, shape.out_channels, depth};
    const GatheredMatrix left{patches.images.load(input, first, count), patches.pixels.data(),
                              patches.weights.data()};
    float* images = output + first * shape.out_image();
    if (shape.is_channels_last()) {
      multiply_to_pixels(shape.schedule, size, left, filters,
                         {images, shape.strides.output, bias, 0});
    } else {
      multiply_to_images(shape.schedule, size, left, filters, bias, pixels, images);
    }
  }
}

void direct_input_gradient(const ConvShape& shape, const float* gradient, const float* weight,
                           float* input_gradient) {
  InputGradient(shape, weight).run(gradient, input_gradient);
}

// The transposed patches times the gradient, as pixels by channels.
void direct_weight_gradient(const ConvShape& shape, const float* input, const float* gradient,
                            float* sum) {
  if (shape.is_channels_last()) {
    channels_last_weight_gradient(shape, input, gradient, sum);
    return;
  }
  Patches patches(shape);
  const int64_t rows = std::ssize(patches.weights);
  const int64_t pixels = shape.out_pixels();
  const int64_t channels = round_up(shape.out_channels, kLanes);
  const int64_t width = panel_width_for(shape.schedule, channels);
  const int64_t depth = patches.chunk * pixels;
  const Scratch packed(depth * round_up(channels, width));
  const Scratch product(rows * channels);
  const ProductOutput output{product.data(), channels};
  for (int64_t first = 0; first < shape.batch; first += patches.chunk) {
    const int64_t count = std::min(patches.chunk, shape.batch - first);
    for (int64_t n = 0; n < count; ++n) {
      for (int64_t c = 0; c < shape.out_channels; c += width) {
        transpose(gradient + ((first + n) * shape.out_channels + c) * pixels, pixels,
                  std::min(width, shape.out_channels - c), pixels,
                  packed.data() + c * depth + n * pixels * width, width, Write::kWholeVectors);
      }
    }
    multiply_gathered(
        shape.schedule, {rows, channels, count * pixels},
        {patches.images.load(input, first, count), patches.weights.data(), patches.pixels.data()},
        {packed.data(), width, depth * width, width}, first == 0 ? output : output.accumulating());
  }
  transpose(product.data(), channels, rows, shape.out_channels, sum, rows, Write::kAdd);
}

}  // namespace millrace::kernels::MILLRACE_TARGET
