#include "millrace/core/product_classes.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>

namespace millrace {
namespace {

enum LinearPass : std::uint8_t { kLinearForward, kLinearInputGradient, kLinearWeightGradient };
constexpr std::array kLinearPassNames = {"forward", "input-gradient", "weight-gradient"};

struct SizeRange {
  const char* name;
  int64_t most;
  int64_t typical;
};
using SizeRanges = std::array<SizeRange, 3>;

// The samples or tokens.
constexpr SizeRanges kRowRanges = {
    {{"few-rows", 64, 32}, {"some-rows", 384, 128}, {"many-rows", INT64_MAX, 1024}}};
// The weight's shorter side. The factors of LoRA are thin.
constexpr SizeRanges kWidthRanges = {
    {{"thin", 32, 16}, {"narrow", 192, 128}, {"wide", INT64_MAX, 512}}};

static_assert(kNumProductClasses ==
              kLinearPassNames.size() * kRowRanges.size() * kWidthRanges.size());

std::size_t range_index(const SizeRanges& ranges, int64_t size) {
  return static_cast<std::size_t>(std::ranges::lower_bound(ranges, size, {}, &SizeRange::most) -
                                  ranges.begin());
}

struct ProductClassParts {
  std::size_t pass;
  SizeRange rows;
  SizeRange width;
};

ProductClassParts parts_of_class(std::size_t product_class) {
  const std::size_t rest = product_class / kWidthRanges.size();
  return {rest / kRowRanges.size(), kRowRanges.at(rest % kRowRanges.size()),
          kWidthRanges.at(product_class % kWidthRanges.size())};
}

}  // namespace

std::optional<std::size_t> product_class_of(const ProductShape& shape) {
  constexpr int64_t kLeastMultiplications = 1 << 18;
  if (shape.rows * shape.columns * shape.depth < kLeastMultiplications) {
    return std::nullopt;
  }
  std::size_t pass = shape.is_right_transposed ? kLinearForward : kLinearInputGradient;
  int64_t rows = shape.rows;
  int64_t width = std::min(shape.depth, shape.columns);
  if (shape.is_left_transposed) {
    pass = kLinearWeightGradient;
    rows = shape.depth;
    width = std::min(shape.rows, shape.columns);
  }
  return (pass * kRowRanges.size() + range_index(kRowRanges, rows)) * kWidthRanges.size() +
         range_index(kWidthRanges, width);
}

ProductShape typical_product(std::size_t product_class) {
  const auto [pass, rows, width] = parts_of_class(product_class);
  const int64_t inputs = width.typical;
  const int64_t outputs = std::max<int64_t>(512, 3 * inputs);
  if (pass == kLinearForward) {
    return {.rows = rows.typical, .columns = outputs, .depth = inputs, .is_right_transposed = true};
  }
  if (pass == kLinearInputGradient) {
    return {.rows = rows.typical, .columns = inputs, .depth = outputs};
  }
  return {.rows = outputs, .columns = inputs, .depth = rows.typical, .is_left_transposed = true};
}

std::string product_class_name(std::size_t product_class) {
  const auto [pass, rows, width] = parts_of_class(product_class);
  return fmt::format("{}/{}/{}", kLinearPassNames.at(pass), rows.name, width.name);
}

}  // namespace millrace
