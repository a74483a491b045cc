#include "millrace/model/kernels/convolution.h"

namespace millrace::kernels {

ConvShape with_channels_last(ConvShape shape) {
  shape.strides = {shape.groups * shape.in_channels, shape.groups * shape.out_channels,
                   shape.in_channels * shape.taps()};
  return shape;
}

bool depthwise_applies(const ConvShape& shape) {
  constexpr int64_t kWidestGroup = 8;
  return shape.is_channels_last() && shape.groups > 1 && shape.in_channels == shape.out_channels &&
         kWidestGroup % shape.in_channels == 0;
}

bool winograd_applies(const ConvShape& shape) {
  const auto is_plain = [&shape](const ConvAxis& axis) {
    return axis.kernel == shape.height.kernel && axis.stride == 1 && axis.dilation == 1;
  };
  return (shape.height.kernel == 3 || shape.height.kernel == 5) && is_plain(shape.height) &&
         is_plain(shape.width);
}

bool winograd_is_faster(const ConvShape& shape) {
  if (!winograd_applies(shape)) {
    return false;
  }
  // Costs in multiplications, for the 36 elements of a tile or a filter.
  constexpr double kElements = 36;
  constexpr double kImageTransform = 14;
  constexpr double kFilterTransform = 8;
  const int64_t step = 7 - shape.height.kernel;
  const int64_t rows = (shape.height.out() + step - 1) / step;
  const int64_t columns = (shape.width.out() + step - 1) / step;
  const auto tiles = static_cast<double>(shape.batch * rows * columns);
  const auto filters = static_cast<double>(shape.in_channels * shape.out_channels);
  const auto channels = static_cast<double>(shape.in_channels + shape.out_channels);
  const double winograd =
      kElements * (filters * (tiles + kFilterTransform) + tiles * channels * kImageTransform);
  return winograd < filters * static_cast<double>(shape.batch * shape.out_pixels() * shape.taps());
}

}  // namespace millrace::kernels
