// Classes of float32 matrix products, each of which gets the kernel that is fastest for it. A
// product is described as a pass of a linear layer: by its layout, its rows and its weight's size.
// Plans store the names, so a class must keep its bounds.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>

namespace millrace {

// [rows, depth] x [depth, columns]
struct ProductShape {
  int64_t rows = 0;
  int64_t columns = 0;
  int64_t depth = 0;
  bool is_left_transposed = false;
  bool is_right_transposed = false;
};

inline constexpr std::size_t kNumProductClasses = 27;

// Returns nothing for a product so small that the cost of a call decides.
std::optional<std::size_t> product_class_of(const ProductShape& shape);

// Returns the shape at which a class is timed.
ProductShape typical_product(std::size_t product_class);

std::string product_class_name(std::size_t product_class);  // such as "forward/many-rows/wide"

}  // namespace millrace
