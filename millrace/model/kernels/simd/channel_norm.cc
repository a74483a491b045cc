#include "millrace/model/kernels/channel_norm.h"

#include <type_traits>
#include <vector>

#include "millrace/model/kernels/simd/math.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace channel_norm {
namespace {

using Kind = NormActivationKind;

constexpr int64_t kSummedPixels = 64;  // in float32, before the sums continue in float64

// Calls visit(offset, channel, lanes) for each vector of some pixels, in the order of memory.
template <typename Visit>
[[gnu::flatten]] void for_vectors(int64_t first, int64_t end, int64_t channels, const Visit visit) {
  for (int64_t row = first * channels; row < end * channels; row += channels) {
    int64_t c = 0;
    for (; c + kLanes <= channels; c += kLanes) {
      visit(row + c, c, kLanes);
    }
    if (c < channels) {
      visit(row + c, c, channels - c);
    }
  }
}

void add_to(float* sum, Vector value) { store(sum, load(sum) + value); }

// Calls visit(first, end, a, b) for blocks of pixels, with two rows of zeros in whole vectors.
template <typename Visit>
void for_summed_blocks(PixelRows size, Visit visit) {
  const int64_t padded = round_up(size.channels, kLanes);
  const Scratch sums(2 * padded);
  for (int64_t first = 0; first < size.pixels; first += kSummedPixels) {
    std::fill_n(sums.data(), 2 * padded, 0.0F);
    visit(first, std::min(size.pixels, first + kSummedPixels), sums.data(), sums.data() + padded);
  }
}

[[gnu::noinline]] void add_widened(const float* from, int64_t count, double* sums) {
  for (int64_t c = 0; c < count; ++c) {
    sums[c] += from[c];
  }
}

// NaN stays NaN. With constant bounds, the compiler would compare and blend.
Vector clamp(Vector x, float low, float high) {
#if defined(__AVX2__) && !defined(__AVX512F__)
  return _mm256_min_ps(broadcast(high), _mm256_max_ps(broadcast(low), x));
#else
  const Vector raised = maximum(broadcast(low), x);
  return broadcast(high) < raised ? broadcast(high) : raised;
#endif
}

// 1 + exp(-x), with a relative error of at most 3e-7 + 1e-7 |x|. Its chain of dependent operations,
// which limits the passes here, is half as long as that of exp().
Vector sigmoid_divisor(Vector x) {
  constexpr float kRounder = 0x1.8p23F + 127;  // leaves the biased exponent in the lowest bits
  constexpr float kToBase2 = -1.44269504F;
  x = clamp(x, -88.7F, 87);
  const Vector shifted = x * kToBase2 + kRounder;
  const Vector f = x * kToBase2 - (shifted - kRounder);
  const Vector square = f * f;
  const Vector high =
      (f * 0.00132186978F + 0.00967174403F) * square + (f * 0.0555089347F + 0.240222373F);
  return (high * square + (f * 0.693146855F + 1.0F)) * Vector(IntVector(shifted) << 23) + 1.0F;
}

template <Kind kKind>
Vector activate(Vector x, NormActivation activation) {
  switch (kKind) {
    case Kind::kNone:
      break;
    case Kind::kRelu:
      return maximum(Vector{}, x);
    case Kind::kHardtanh:
      return clamp(x, activation.low, activation.high);
    case Kind::kLeakyRelu:
      return x > 0 ? x : x * activation.low;
    case Kind::kHardswish:
      return x * clamp(x + 3.0F, 0, 6) * (1.0F / 6);
    case Kind::kSilu:
      return x / sigmoid_divisor(x);
    case Kind::kGelu:
      return x * standard_normal(x).below;
  }
  return x;
}

template <Kind kKind>
Vector differentiate(Vector gradient, Vector x, NormActivation activation) {
  switch (kKind) {
    case Kind::kNone:
      break;
    case Kind::kRelu:
      return x <= 0 ? Vector{} : gradient;
    case Kind::kHardtanh:
      return ((x <= activation.low) | (x >= activation.high)) ? Vector{} : gradient;
    case Kind::kLeakyRelu:
      return x > 0 ? gradient : gradient * activation.low;
    case Kind::kHardswish:
      return x <= -3 ? Vector{} : x < 3 ? gradient * (x * (1.0F / 3) + 0.5F) : gradient;
    case Kind::kSilu: {
      const Vector gate = 1.0F / sigmoid_divisor(x);
      return gradient * gate * (1.0F + x * (1.0F - gate));
    }
    case Kind::kGelu: {
      const auto [below, density] = standard_normal(x);
      return gradient * (below + x * density);
    }
  }
  return gradient;
}

Vector centered(const ChannelNorm& norm, int64_t i, int64_t c, int64_t lanes) {
  return load(norm.input + i, lanes) - load(norm.affine.mean + c, lanes);
}

Vector scaled(const ChannelNorm& norm, Vector x, int64_t c, int64_t lanes) {
  return x * load(norm.affine.scale + c, lanes) + load(norm.affine.shift + c, lanes);
}

template <Kind kKind>
void normalize(const ChannelNorm& norm, const float* residual, float* output) {
  for_vectors(0, norm.size.pixels, norm.size.channels, [=](int64_t i, int64_t c, int64_t lanes) {
    Vector x = scaled(norm, centered(norm, i, c, lanes), c, lanes);
    if (kKind <= Kind::kRelu && residual != nullptr) {
      x += load(residual + i, lanes);
    }
    store(output + i, activate<kKind>(x, norm.activation), lanes);
  });
}

template <Kind kKind>
void add_gradient_sums(const ChannelNorm& norm, const NormGradientSums& pass) {
  for_summed_blocks(norm.size, [&](int64_t first, int64_t end, float* sums, float* products) {
    for_vectors(first, end, norm.size.channels, [=](int64_t i, int64_t c, int64_t lanes) {
      const Vector x = centered(norm, i, c, lanes);
      const Vector operand = kKind == Kind::kRelu && pass.output != nullptr
                                 ? load(pass.output + i, lanes)
                                 : scaled(norm, x, c, lanes);
      const Vector inner =
          differentiate<kKind>(load(pass.gradient + i, lanes), operand, norm.activation);
      if (kKind != Kind::kNone) {
        store(pass.inner + i, inner, lanes);
      }
      add_to(sums + c, inner);
      add_to(products + c, inner * x);
    });
    add_widened(sums, norm.size.channels, pass.sums);
    add_widened(products, norm.size.channels, pass.products);
  });
}

// Calls `visit` with the kind as a constant.
template <Kind kKind = Kind::kNone, typename Visit>
void with_kind(Kind kind, Visit visit) {
  if (kind == kKind) {
    visit(std::integral_constant<Kind, kKind>());
  } else if constexpr (kKind != Kind::kGelu) {
    with_kind<static_cast<Kind>(static_cast<int>(kKind) + 1)>(kind, visit);
  }
}

}  // namespace
}  // namespace channel_norm

// Each block is summed about the mean of those before it, and merged as in Chan, Golub and LeVeque,
// "Algorithms for Computing the Sample Variance", 1983. The first uses the mean of a few pixels.
void pixel_moments(PixelRows size, const float* input, double* means, double* squares) {
  const int64_t channels = size.channels;
  const int64_t few = std::min<int64_t>(size.pixels, 8);
  const Scratch memory(round_up(channels, kLanes));
  float* origin = memory.data();
  std::fill_n(origin, round_up(channels, kLanes), 0.0F);
  const float share = 1.0F / static_cast<float>(few);
  channel_norm::for_vectors(0, few, channels, [=](int64_t i, int64_t c, int64_t lanes) {
    channel_norm::add_to(origin + c, load(input + i, lanes) * share);
  });
  std::fill_n(means, channels, 0.0);
  std::fill_n(squares, channels, 0.0);
  channel_norm::for_summed_blocks(
      size, [=](int64_t first, int64_t end, float* sums, float* products) {
        channel_norm::for_vectors(first, end, channels, [=](int64_t i, int64_t c, int64_t lanes) {
          const Vector x = load(input + i, lanes) - load(origin + c);
          channel_norm::add_to(sums + c, x);
          channel_norm::add_to(products + c, x * x);
        });
        const double inverse = 1.0 / static_cast<double>(end - first);
        const double weight = static_cast<double>(end - first) / static_cast<double>(end);
        for (int64_t c = 0; c < channels; ++c) {
          const double offset = sums[c] * inverse;
          const double change = origin[c] + offset - means[c];
          squares[c] += products[c] - sums[c] * offset +
                        change * change * (weight * static_cast<double>(first));
          means[c] += change * weight;
          origin[c] = static_cast<float>(means[c]);
        }
      });
}

void add_pixel_sums(PixelRows size, const float* a, const float* b, double* sums) {
  channel_norm::for_summed_blocks(size, [=](int64_t first, int64_t end, float* block,
                                            float* /*unused*/) {
    channel_norm::for_vectors(first, end, size.channels, [=](int64_t i, int64_t c, int64_t lanes) {
      const Vector x = load(a + i, lanes);
      channel_norm::add_to(block + c, b == nullptr ? x : x * load(b + i, lanes));
    });
    channel_norm::add_widened(block, size.channels, sums);
  });
}

void normalize_pixels(const ChannelNorm& norm, const float* residual, float* output) {
  channel_norm::with_kind(norm.activation.kind, [&](auto kind) {
    channel_norm::normalize<kind()>(norm, residual, output);
  });
}

void add_norm_gradient_sums(const ChannelNorm& norm, const NormGradientSums& pass) {
  channel_norm::with_kind(norm.activation.kind,
                          [&](auto kind) { channel_norm::add_gradient_sums<kind()>(norm, pass); });
}

void norm_input_gradient(const ChannelNorm& norm, const float* factors, const float* gradient,
                         float* result) {
  channel_norm::for_vectors(
      0, norm.size.pixels, norm.size.channels, [=](int64_t i, int64_t c, int64_t lanes) {
        const Vector rest =
            channel_norm::scaled(norm, channel_norm::centered(norm, i, c, lanes), c, lanes);
        store(result + i, load(gradient + i, lanes) * load(factors + c, lanes) + rest, lanes);
      });
}

}  // namespace millrace::kernels::MILLRACE_TARGET
