#include "millrace/tools/readers/internal/normalization.h"

#include <fmt/format.h>

#include "millrace/base/value_list.h"

namespace millrace::internal {
namespace {

std::vector<double> per_channel(Reader& options, const char* key, int64_t channels,
                                double fallback) {
  std::vector<double> values = number_or_list(options, key, fallback);
  if (values.size() == 1) {
    values.resize(static_cast<std::size_t>(channels), values.front());
  }
  if (std::ssize(values) != channels) {
    throw options.error(key, fmt::format("expected one number, or one for each of the images' {} "
                                         "channels, found {} numbers",
                                         channels, values.size()));
  }
  return values;
}

template <typename T>
void look_up(const std::array<double, 256>& values, const uint8_t* __restrict pixels, int64_t count,
             T* __restrict out) {
  for (int64_t i = 0; i < count; ++i) {
    out[i] = static_cast<T>(values[pixels[i]]);
  }
}

}  // namespace

std::vector<double> number_or_list(Reader& options, const char* key, double fallback) {
  const Value* value = options.raw(key);
  if (value != nullptr && value->kind == Value::Kind::kArray) {
    return options.numbers(key);
  }
  return {options.number(key, fallback)};
}

PixelNormalization::PixelNormalization(Reader& options, int64_t channels, double default_mean,
                                       double default_std)
    : mean_(per_channel(options, "mean", channels, default_mean)),
      deviation_(per_channel(options, "std", channels, default_std)),
      values_(static_cast<std::size_t>(channels)) {
  for (std::size_t c = 0; c < values_.size(); ++c) {
    if (mean_[c] < 0 || mean_[c] > 1) {
      throw options.error(
          "mean",
          fmt::format("expected 0 to 1, as pixels are divided by 255 first, found {}", mean_[c]));
    }
    if (deviation_[c] <= 0) {
      throw options.error("std", fmt::format("expected more than 0, found {}", deviation_[c]));
    }
    for (std::size_t p = 0; p < values_[c].size(); ++p) {
      values_[c][p] = (static_cast<double>(p) / 255.0 - mean_[c]) / deviation_[c];
    }
  }
}

void PixelNormalization::apply(const uint8_t* pixels, const at::Tensor& batch,
                               int64_t index) const {
  const int64_t plane = batch.size(2) * batch.size(3);
  int64_t begin = index * std::ssize(values_) * plane;
  for (const std::array<double, 256>& values : values_) {
    if (batch.scalar_type() == at::kFloat) {
      look_up(values, pixels, plane, batch.data_ptr<float>() + begin);
    } else {
      look_up(values, pixels, plane, batch.data_ptr<double>() + begin);
    }
    pixels += plane;
    begin += plane;
  }
}

void PixelNormalization::describe(Value& description) const {
  description.set("mean", value_list(mean_));
  description.set("std", value_list(deviation_));
}

PixelRange PixelNormalization::range() const {
  PixelRange result;
  for (const std::array<double, 256>& values : values_) {
    result.black.push_back(values.front());
    result.white.push_back(values.back());
  }
  return result;
}

}  // namespace millrace::internal
