#include "millrace/core/product_classes.h"

#include <gtest/gtest.h>

#include "millrace/base/error.h"
#include "millrace/core/kernel_choices.h"

namespace millrace {
namespace {

TEST(ProductClass, EachIsTimedAtOneOfItsOwnShapes) {
  for (std::size_t each = 0; each < kNumProductClasses; ++each) {
    EXPECT_EQ(product_class_of(typical_product(each)), each) << product_class_name(each);
  }
}

TEST(ProductClass, ThePassesOfALayerShareItsRowsAndWidth) {
  const auto name = [](const ProductShape& shape) {
    const std::optional<std::size_t> found = product_class_of(shape);
    return found ? product_class_name(*found) : "none";
  };
  EXPECT_EQ(name({2048, 8, 4096, false, true}), "forward/many-rows/thin");
  EXPECT_EQ(name({2048, 4096, 8, false, false}), "input-gradient/many-rows/thin");
  EXPECT_EQ(name({8, 4096, 2048, true, false}), "weight-gradient/many-rows/thin");
  EXPECT_EQ(name({16, 16, 16}), "none");
}

TEST(ProductClass, APlanStoresThemByName) {
  for (std::size_t each = 0; each < kNumProductClasses; ++each) {
    const KernelChoices choices{.products = ProductKernel::kVector,
                                .library_products = ProductClasses().set(each)};
    const Document stored = parse_json(to_json(to_value(choices)), "plan");
    EXPECT_TRUE(kernel_choices_from(Reader(stored)) == choices) << each;
  }
  const Document unknown = parse_json(
      R"({"setting": "auto", "instruction_set": "", "library_products": ["large"]})", "plan");
  EXPECT_THROW(kernel_choices_from(Reader(unknown)), Error);
}

}  // namespace
}  // namespace millrace
