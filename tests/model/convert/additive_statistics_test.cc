#include "millrace/model/convert/additive_statistics.h"

#include <gtest/gtest.h>

#include <string>

namespace millrace {
namespace {

// A graph of `a = first(input.0)` and `b = second(args)`.
bool adds_up_over_parts(const std::string& first, const std::string& second,
                        const std::string& args, const std::string& outputs = R"("b")") {
  const std::string text = R"({"nodes": [{"op": ")" + first +
                           R"(", "args": [{"value": "input.0"}], "outputs": ["a"]}, {"op": ")" +
                           second + R"(", "args": [)" + args +
                           R"(], "outputs": ["b"]}], "outputs": [)" + outputs + "]}";
  return internal::are_additive_statistics(parse_json(text, "a graph").root);
}

TEST(AdditiveStatistics, AreSumsAndTheirFixedMultiples) {
  const std::string a = R"({"value": "a"})";
  EXPECT_TRUE(adds_up_over_parts("aten::abs", "aten::sum", a));
  EXPECT_TRUE(adds_up_over_parts("aten::sum", "aten::mul.Tensor", a + ", 3"));

  EXPECT_FALSE(adds_up_over_parts("aten::abs", "aten::max", a));
  EXPECT_FALSE(adds_up_over_parts("aten::abs", "aten::mean", a));
  EXPECT_FALSE(adds_up_over_parts("aten::sum", "aten::mul.Tensor", a + ", " + a));
  EXPECT_FALSE(adds_up_over_parts("aten::sum", "aten::mul.Tensor", a + R"(, {"size": "N"})"));
  EXPECT_FALSE(adds_up_over_parts("aten::sum", "aten::sum", a, R"("a", "b")"));
}

}  // namespace
}  // namespace millrace
