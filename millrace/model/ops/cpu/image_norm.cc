#include "millrace/model/ops/cpu/image_norm.h"

#include <ATen/ops/empty.h>

#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

#include "millrace/model/ops/cpu/images.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/sync_batch_norm.h"

namespace millrace::internal {
namespace {

struct NormMoments {
  double count = 0;
  double mean = 0;
  double squares = 0;  // of the deviations

  void merge(const NormMoments& other) {
    const double change = other.mean - mean;
    const double share = other.count / (count + other.count);
    squares += other.squares + change * change * count * share;
    mean += change * share;
    count += other.count;
  }
};

// Four rows of [sets, channels].
struct NormCoefficients {
  explicit NormCoefficients(at::Tensor rows)
      : tensor(std::move(rows)),
        size(tensor.numel() / 4),
        mean(tensor.data_ptr<float>()),
        scale(mean + size),
        shift(scale + size),
        factor(shift + size) {}
  explicit NormCoefficients(const PixelBlocks& blocks)
      : NormCoefficients(at::empty({4 * blocks.sets * blocks.channels}, at::kFloat)) {}

  at::Tensor tensor;
  int64_t size;
  float* mean;
  float* scale;
  float* shift;
  float* factor;  // forward the inverse deviation, backward the gradient's factor
};

bool fits_norm_kernels(const ImageNorm& norm) {
  if (!is_channels_last(norm.input)) {
    return false;
  }
  const int64_t channels = norm.input.size(1);
  const auto fits = [channels](const at::Tensor& each) {
    return !each.defined() ||
           (is_cpu_float(each, 1) && each.is_contiguous() && each.size(0) == channels);
  };
  return fits(norm.weight) && fits(norm.bias) && fits(norm.running_mean) &&
         fits(norm.running_variance) &&
         norm.running_mean.defined() == norm.running_variance.defined() && norm.groups > 0 &&
         channels % norm.groups == 0;
}

// A unit is the channels of one set that share their statistics.
class NormPasses {
 public:
  explicit NormPasses(const ImageNorm& norm)
      : norm_(norm),
        blocks_(norm.input, norm.kind == ImageNormKind::kGroup),
        channels_(blocks_.channels),
        width_(norm.kind == ImageNormKind::kGroup ? channels_ / norm.groups : 1),
        units_(blocks_.sets * channels_ / width_),
        weight_(floats_or_null(norm.weight)) {}

  // The results of millrace::image_norm, except the first.
  Tensors statistics(double momentum) const {
    const std::vector<NormMoments> moments =
        norm_.kind == ImageNormKind::kRunning ? running_moments() : measured_moments();
    const NormCoefficients saved(blocks_);
    const float* bias = floats_or_null(norm_.bias);
    for (int64_t u = 0; u < units_; ++u) {
      const double inverse =
          1 / std::sqrt(std::max(moments[u].squares, 0.0) / moments[u].count + norm_.epsilon);
      for (int64_t i = u * width_, c = i % channels_; i < (u + 1) * width_; ++i, ++c) {
        saved.mean[i] = static_cast<float>(moments[u].mean);
        saved.scale[i] = static_cast<float>(inverse * weight(c));
        saved.shift[i] = bias == nullptr ? 0 : bias[c];
        saved.factor[i] = static_cast<float>(inverse);
      }
    }
    Tensors results(6);
    results[1] = by_unit([&](int64_t u) { return saved.mean[u * width_]; });
    results[2] = by_unit([&](int64_t u) { return saved.factor[u * width_]; });
    if (const float* mean = floats_or_null(norm_.running_mean);
        mean != nullptr && norm_.kind == ImageNormKind::kBatch) {
      const float* variance = floats_or_null(norm_.running_variance);
      results[3] =
          by_unit([&](int64_t c) { return (1 - momentum) * mean[c] + momentum * moments[c].mean; });
      results[4] = by_unit([&](int64_t c) {
        return (1 - momentum) * variance[c] +
               momentum * moments[c].squares / (moments[c].count - 1);
      });
    }
    results[5] = saved.tensor;
    return results;
  }

  at::Tensor normalize(const NormCoefficients& saved, const at::Tensor& residual) const {
    at::Tensor output = reusing({&residual, &norm_.input});
    float* to = output.data_ptr<float>();
    blocks_.for_each([&](const PixelBlock& block) {
      kernels::normalize_pixels(operands(block, saved), floats_in(block, residual),
                                to + block.offset);
    });
    return output;
  }

  // The results of millrace::image_norm_backward.
  Tensors backward(const NormCoefficients& saved, at::Tensor gradient, const at::Tensor& output,
                   bool needs_input, bool needs_inner) const {
    const at::Tensor inner = norm_.activation == kernels::NormActivationKind::kNone
                                 ? gradient
                                 : reusing({&gradient, &output});
    float* inner_floats = inner.data_ptr<float>();
    std::vector<double> sums(blocks_.count() * channels_);
    std::vector<double> products(sums.size());
    blocks_.for_each([&](const PixelBlock& block) {
      const int64_t row = block.index * channels_;
      kernels::add_norm_gradient_sums(operands(block, saved),
                                      {floats_in(block, gradient), floats_in(block, output),
                                       inner_floats + block.offset, &sums[row], &products[row]});
    });
    gradient.reset();
    sums = blocks_.sum_by_set(sums);
    products = blocks_.sum_by_set(products);
    std::transform(products.begin(), products.end(), saved.factor, products.begin(),
                   std::multiplies());
    Tensors results = {at::Tensor(), by_channel(products), by_channel(sums),
                       needs_inner ? inner : at::Tensor()};
    if (needs_input) {
      const NormCoefficients back =
          backward_coefficients(saved, std::move(sums), std::move(products));
      results[0] = reusing({&inner, &norm_.input});
      float* to = results[0].data_ptr<float>();
      blocks_.for_each([&](const PixelBlock& block) {
        kernels::norm_input_gradient(operands(block, back), back.factor + block.set * channels_,
                                     inner_floats + block.offset, to + block.offset);
      });
    }
    return results;
  }

 private:
  static const float* floats_in(const PixelBlock& block, const at::Tensor& image) {
    return image.defined() ? image.const_data_ptr<float>() + block.offset : nullptr;
  }
  double weight(int64_t channel) const { return weight_ == nullptr ? 1 : weight_[channel]; }
  bool exchanges() const {
    return norm_.kind == ImageNormKind::kBatch && batch_norm_spans_replicas(norm_.input);
  }

  kernels::ChannelNorm operands(const PixelBlock& block, const NormCoefficients& with) const {
    const int64_t row = block.set * channels_;
    return {block.size,
            floats_in(block, norm_.input),
            {with.mean + row, with.scale + row, with.shift + row},
            {norm_.activation, static_cast<float>(norm_.low), static_cast<float>(norm_.high)}};
  }

  at::Tensor reusing(std::initializer_list<const at::Tensor*> images) const {
    for (const at::Tensor* image : images) {
      if (is_exclusive_dense(*image)) {
        return *image;
      }
    }
    return empty_channels_last(norm_.input.sizes());
  }

  template <typename Function>
  at::Tensor by_unit(Function value) const {
    at::Tensor result = norm_.kind == ImageNormKind::kGroup
                            ? at::empty({blocks_.sets, norm_.groups}, at::kFloat)
                            : at::empty({units_}, at::kFloat);
    float* to = result.data_ptr<float>();
    for (int64_t u = 0; u < units_; ++u) {
      to[u] = static_cast<float>(value(u));
    }
    return result;
  }

  at::Tensor by_channel(const std::vector<double>& by_set) const {
    at::Tensor result = at::empty({channels_}, at::kFloat);
    float* to = result.data_ptr<float>();
    for (int64_t c = 0; c < channels_; ++c) {
      double sum = 0;
      for (int64_t set = 0; set < blocks_.sets; ++set) {
        sum += by_set[set * channels_ + c];
      }
      to[c] = static_cast<float>(sum);
    }
    return result;
  }

  std::vector<NormMoments> running_moments() const {
    const float* mean = norm_.running_mean.const_data_ptr<float>();
    const float* variance = norm_.running_variance.const_data_ptr<float>();
    std::vector<NormMoments> moments(channels_);
    for (int64_t c = 0; c < channels_; ++c) {
      moments[c] = {1, mean[c], variance[c]};
    }
    return moments;
  }

  std::vector<NormMoments> measured_moments() const {
    std::vector<double> means(blocks_.count() * channels_);
    std::vector<double> squares(means.size());
    blocks_.for_each([&](const PixelBlock& block) {
      const int64_t row = block.index * channels_;
      kernels::pixel_moments(block.size, floats_in(block, norm_.input), &means[row], &squares[row]);
    });
    std::vector<NormMoments> moments(units_);
    for (int64_t b = 0, i = 0; b < blocks_.count(); ++b) {
      const PixelBlock block = blocks_[b];
      for (int64_t u = block.set * channels_ / width_; i < (b + 1) * channels_; ++u) {
        for (const int64_t end = i + width_; i < end; ++i) {
          moments[u].merge({static_cast<double>(block.size.pixels), means[i], squares[i]});
        }
      }
    }
    if (exchanges()) {
      for (int64_t c = 0; c < channels_; ++c) {
        means[c] = moments[c].mean;
        squares[c] = moments[c].squares / moments[c].count;
        moments[c] = {};
      }
      exchange(means, squares, [&](int64_t c, double mean, double variance, double count) {
        moments[c].merge({count, mean, variance * count});
      });
    }
    return moments;
  }

  // Calls visit(channel, first, second, count) with every replica's numbers.
  template <typename Visit>
  void exchange(const std::vector<double>& first, const std::vector<double>& second,
                Visit visit) const {
    const at::Tensor own = at::empty({3, channels_}, at::kDouble);
    double* to = std::copy_n(first.data(), channels_, own.data_ptr<double>());
    std::fill_n(std::copy_n(second.data(), channels_, to), channels_,
                static_cast<double>(blocks_.pixels));
    for (const at::Tensor& replica : gather_batch_norm_sums(own)) {
      MILLRACE_CHECK(replica.is_same_size(own) && replica.is_contiguous());
      const double* from = replica.const_data_ptr<double>();
      for (int64_t c = 0; c < channels_; ++c) {
        visit(c, from[c], from[channels_ + c], from[2 * channels_ + c]);
      }
    }
  }

  // With the normalized input z, the gradient is (w g - mean(w g) - z mean(w g z)) / deviation.
  NormCoefficients backward_coefficients(const NormCoefficients& saved, std::vector<double> sums,
                                         std::vector<double> products) const {
    auto count = static_cast<double>(blocks_.pixels * width_);
    if (exchanges()) {
      const std::vector<double> zeros(channels_);
      count = 0;
      exchange(std::exchange(products, zeros), std::exchange(sums, zeros),
               [&](int64_t c, double product, double sum, double pixels) {
                 products[c] += product;
                 sums[c] += sum;
                 count += c == 0 ? pixels : 0;
               });
    }
    NormCoefficients back(blocks_);
    for (int64_t first = 0; first < back.size; first += width_) {
      const int64_t channel = first % channels_;
      const double inverse = saved.factor[first];
      double sum = 0;
      double product = 0;
      for (int64_t j = 0; norm_.kind != ImageNormKind::kRunning && j < width_; ++j) {
        sum += weight(channel + j) * sums[first + j];
        product += weight(channel + j) * products[first + j];
      }
      for (int64_t j = 0; j < width_; ++j) {
        back.mean[first + j] = saved.mean[first];
        back.scale[first + j] = static_cast<float>(-inverse * inverse * product / count);
        back.shift[first + j] = static_cast<float>(-inverse * sum / count);
        back.factor[first + j] = static_cast<float>(inverse * weight(channel + j));
      }
    }
    return back;
  }

  const ImageNorm& norm_;
  PixelBlocks blocks_;
  int64_t channels_;
  int64_t width_;  // of a unit
  int64_t units_;
  const float* weight_;
};

bool is_like_norm_input(const KernelCall& call, std::size_t i) {
  return call.arguments[i].isNone() ||
         (is_cpu_float(call.tensor(i)) && call.tensor(i).is_same_size(call.tensor(0)));
}

// Takes the optional argument out of the call, so that it may be overwritten.
at::Tensor take_channels_last(const KernelCall& call, std::size_t i) {
  return to_channels_last(tensor_or_undefined(std::exchange(call.arguments[i], {})));
}

Tensors image_norm_kernel(const KernelCall& call) {
  constexpr std::size_t kResidual = ImageNorm::kArguments + 1;
  const ImageNorm norm(call);
  if (!fits_norm_kernels(norm) || !is_like_norm_input(call, kResidual)) {
    return unfused_image_norm(call);
  }
  const NormPasses passes(norm);
  Tensors results = passes.statistics(call.arguments[ImageNorm::kArguments].toDouble());
  results[0] = passes.normalize(NormCoefficients(results[5]), take_channels_last(call, kResidual));
  return results;
}

Tensors image_norm_backward_kernel(const KernelCall& call) {
  constexpr std::size_t kSaved = ImageNorm::kArguments;
  if (call.tensor(kSaved).dim() != 1) {
    return unfused_image_norm_backward(call);
  }
  call.arguments[0] = take_channels_last(call, 0);
  const ImageNorm norm(call);
  TORCH_CHECK(fits_norm_kernels(norm) && is_like_norm_input(call, kSaved + 1),
              "the gradient or the weight does not match the input");
  at::Tensor gradient = take_channels_last(call, kSaved + 1);
  const at::Tensor output = take_channels_last(call, kSaved + 4);
  return NormPasses(norm).backward(NormCoefficients(call.tensor(kSaved)), std::move(gradient),
                                   output, call.arguments[kSaved + 5].toBoolList().get(0),
                                   call.needs_output(3));
}

Tensors image_norm_output_kernel(const KernelCall& call) {
  const at::Tensor& saved = call.tensor(ImageNorm::kArguments);
  if (saved.dim() != 1) {
    return {unfused_activation(ImageNorm(call), saved)};
  }
  call.arguments[0] = take_channels_last(call, 0);
  return {NormPasses(ImageNorm(call)).normalize(NormCoefficients(saved), {})};
}

#define MILLRACE_IMAGE_NORM                                                                  \
  "(Tensor input, Tensor? weight, Tensor? bias, Tensor? running_mean, Tensor? running_var, " \
  "int kind, int groups, float eps, int activation, float low, float high, "
const InternalOperator kImageNormOperator(
    "millrace::image_norm" MILLRACE_IMAGE_NORM
    "float momentum, Tensor? residual) -> (Tensor, Tensor, Tensor, Tensor, Tensor, Tensor)",
    &image_norm_kernel);
const InternalOperator kImageNormBackwardOperator(
    "millrace::image_norm_backward" MILLRACE_IMAGE_NORM
    "Tensor saved, Tensor gradient, Tensor? mean, Tensor? inverse, Tensor? output, bool[3] mask) "
    "-> (Tensor, Tensor, Tensor, Tensor)",
    &image_norm_backward_kernel);
const InternalOperator kImageNormOutputOperator("millrace::image_norm_output" MILLRACE_IMAGE_NORM
                                                "Tensor saved) -> Tensor",
                                                &image_norm_output_kernel);
#undef MILLRACE_IMAGE_NORM

}  // namespace

ImageNorm::ImageNorm(const KernelCall& call)
    : input(call.tensor(0)),
      weight(tensor_or_undefined(call.arguments[1])),
      bias(tensor_or_undefined(call.arguments[2])),
      running_mean(tensor_or_undefined(call.arguments[3])),
      running_variance(tensor_or_undefined(call.arguments[4])),
      kind(static_cast<ImageNormKind>(call.integer(5))),
      groups(call.integer(6)),
      epsilon(call.arguments[7].toDouble()),
      activation(static_cast<kernels::NormActivationKind>(call.integer(8))),
      low(call.arguments[9].toDouble()),
      high(call.arguments[10].toDouble()) {}

}  // namespace millrace::internal
