// The convolutions of parallel.h.
#include <algorithm>
#include <bit>
#include <memory>
#include <vector>

#include "millrace/model/kernels/compiled.h"
#include "millrace/model/kernels/parallel.h"

namespace millrace::kernels {
namespace {

constexpr int64_t kConvChannelAlignment = 16;  // a cache line

// One call of a kernel, with its offsets in the whole arrays.
struct ConvPart {
  ConvShape shape;
  int64_t input = 0;
  int64_t output = 0;
  int64_t weight = 0;
  int64_t bias = 0;

  ConvPart samples(int64_t first, int64_t count) const {
    ConvPart part = *this;
    part.shape.batch = count;
    part.input += first * shape.in_image();
    part.output += first * shape.out_image();
    return part;
  }
  // The others need channels-last images.
  ConvPart in_channels(int64_t first, int64_t count) const {
    ConvPart part = *this;
    part.shape.in_channels = count;
    part.input += first;
    part.weight += first * shape.taps();
    return part;
  }
  ConvPart out_channels(int64_t first, int64_t count) const {
    ConvPart part = *this;
    part.shape.out_channels = count;
    part.output += first;
    part.bias += first;
    part.weight += first * shape.weight_stride();
    return part;
  }
  ConvPart groups(int64_t first, int64_t count) const {
    ConvPart part = out_channels(first * shape.out_channels, shape.out_channels);
    part.shape.groups = count;
    part.input += first * shape.in_channels;
    return part;
  }
};

enum class ConvDivision { kSamples, kInChannels, kOutChannels };

int64_t conv_weight_size(const ConvShape& s) {
  return s.groups * s.out_channels * s.in_channels * s.taps();
}

Work conv_work(const ConvShape& s, int64_t items, int64_t alignment = 1) {
  const double per_pixel = std::max(2 * static_cast<double>(conv_weight_size(s)),
                                    kElementFlops * static_cast<double>(s.groups * s.out_channels));
  return {items,
          per_pixel * static_cast<double>(s.batch * s.out_pixels()) / static_cast<double>(items),
          alignment};
}

// Threads that divide the samples each pack the whole weight.
ConvDivision samples_or(ConvDivision channels, const Threads& threads, const ConvShape& s) {
  const bool pays = s.batch < threads.count || conv_weight_size(s) > s.batch * s.in_image();
  return s.is_channels_last() && pays ? channels : ConvDivision::kSamples;
}

void for_conv_parts(const Threads& threads, const ConvPart& whole, ConvDivision division,
                    const std::function<void(const ConvPart&)>& visit) {
  const ConvShape& s = whole.shape;
  const bool depthwise = depthwise_applies(s);
  const auto divide = [&](auto select, int64_t items, int64_t alignment) {
    for_ranges(threads, conv_work(s, items, alignment), [&](WorkRange range) {
      const ConvPart part = (whole.*select)(range.first, range.count);
      const int64_t at_once = depthwise ? part.shape.groups : 1;
      for (int64_t g = 0; g < part.shape.groups; g += at_once) {
        visit(part.groups(g, at_once));
      }
    });
  };
  if (division == ConvDivision::kSamples) {
    divide(&ConvPart::samples, s.batch, 1);
  } else if (s.groups > 1) {
    divide(&ConvPart::groups, s.groups, depthwise ? kConvChannelAlignment / s.in_channels : 1);
  } else if (division == ConvDivision::kInChannels) {
    divide(&ConvPart::in_channels, s.in_channels, kConvChannelAlignment);
  } else {
    divide(&ConvPart::out_channels, s.out_channels, kConvChannelAlignment);
  }
}

// 1 unless the partial sums cost little beside reading the images.
int64_t num_partial_sums(const ConvShape& s) {
  constexpr int64_t kMostSums = 32;
  constexpr int64_t kImageFloatsPerWeight = 16;
  const int64_t affordable =
      s.batch * (s.in_image() + s.out_image()) / (kImageFloatsPerWeight * conv_weight_size(s));
  const int64_t count = std::min({s.batch, affordable, kMostSums});
  return count < 4 ? 1 : static_cast<int64_t>(std::bit_floor(static_cast<uint64_t>(count)));
}

void channels_first_weight_gradient(const Threads& threads,
                                    const std::function<ConvWeightGradient>& kernel,
                                    const ConvShape& shape, const float* input,
                                    const float* gradient, float* sum) {
  const int64_t pixels = shape.out_pixels();
  for_ranges(threads, conv_work(shape, shape.out_channels, kConvChannelAlignment / 2),
             [&](WorkRange channels) {
               if (channels.count == shape.out_channels) {
                 kernel(shape, input, gradient, sum);
                 return;
               }
               ConvShape part = shape;
               part.out_channels = channels.count;
               // The kernels take contiguous arrays.
               const int64_t image = channels.count * pixels;
               const auto copy = std::make_unique_for_overwrite<float[]>(shape.batch * image);
               for (int64_t n = 0; n < shape.batch; ++n) {
                 std::copy_n(gradient + (n * shape.out_channels + channels.first) * pixels, image,
                             copy.get() + n * image);
               }
               kernel(part, input, copy.get(), sum + channels.first * shape.weight_stride());
             });
}

}  // namespace

void parallel_conv_forward(const Threads& threads, const std::function<ConvForward>& kernel,
                           const ConvShape& shape, const float* input, const float* weight,
                           const float* bias, float* output) {
  if (run_compiled(threads, TunedOperator::kConvForward, shape, {input, weight, output, bias})) {
    return;
  }
  const ConvDivision division = samples_or(ConvDivision::kOutChannels, threads, shape);
  for_conv_parts(threads, {shape}, division, [&](const ConvPart& part) {
    kernel(part.shape, input + part.input, weight + part.weight,
           bias == nullptr ? nullptr : bias + part.bias, output + part.output);
  });
}

void parallel_conv_input_gradient(const Threads& threads,
                                  const std::function<ConvInputGradient>& kernel,
                                  const ConvShape& shape, const float* gradient,
                                  const float* weight, float* input_gradient) {
  if (run_compiled(threads, TunedOperator::kConvInputGradient, shape,
                   {gradient, weight, input_gradient})) {
    return;
  }
  const ConvDivision division = samples_or(ConvDivision::kInChannels, threads, shape);
  for_conv_parts(threads, {shape}, division, [&](const ConvPart& part) {
    kernel(part.shape, gradient + part.output, weight + part.weight, input_gradient + part.input);
  });
}

void parallel_conv_weight_gradient(const Threads& threads,
                                   const std::function<ConvWeightGradient>& kernel,
                                   const ConvShape& shape, const float* input,
                                   const float* gradient, float* sum) {
  if (run_compiled(threads, TunedOperator::kConvWeightGradient, shape, {input, gradient, sum})) {
    return;
  }
  if (!shape.is_channels_last()) {
    channels_first_weight_gradient(threads, kernel, shape, input, gradient, sum);
    return;
  }
  const auto add = [&](const Threads& team, const ConvPart& samples, float* to) {
    for_conv_parts(team, samples, ConvDivision::kOutChannels, [&](const ConvPart& part) {
      kernel(part.shape, input + part.input, gradient + part.output, to + part.weight);
    });
  };
  const ConvPart whole{shape};
  const int64_t count = num_partial_sums(shape);
  if (count == 1) {
    add(threads, whole, sum);
    return;
  }
  const int64_t size = conv_weight_size(shape);
  std::vector<float> partial(count * size);
  for_ranges(threads, conv_work(shape, count), [&](WorkRange range) {
    for (int64_t i = range.first; i < range.end(); ++i) {
      const int64_t first = shape.batch * i / count;
      add({}, whole.samples(first, shape.batch * (i + 1) / count - first), &partial[i * size]);
    }
  });
  for (int64_t i = 0; i < count; ++i) {
    std::transform(sum, sum + size, &partial[i * size], sum, std::plus());
  }
}

}  // namespace millrace::kernels
