#include "millrace/model/internal/native.h"

#include <fmt/format.h>

namespace millrace::internal {

void refuse_input(const Layer& layer, const std::string& expected, const TensorSpec& found,
                  const std::string& advice) {
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("layer \"{}\" ({}) expects {}, found {}{}{}", layer.name(), layer.kind(),
                          expected, to_string(found), advice.empty() ? "" : "; ", advice));
}

const TensorSpec& one_input(const Layer& layer, const TensorSpecs& inputs) {
  if (inputs.size() != 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" ({}) takes one input, found {}", layer.name(),
                            layer.kind(), inputs.size()));
  }
  return inputs[0];
}

void expect_float(const Layer& layer, const TensorSpec& input) {
  if (input.dtype != at::kFloat && input.dtype != at::kDouble) {
    refuse_input(layer, "float32 or float64", input);
  }
}

std::string shape_text(at::IntArrayRef sizes) {
  std::string text = "[";
  for (const int64_t size : sizes) {
    if (text.size() > 1) {
      text += ", ";
    }
    text += std::to_string(size);
  }
  text += ']';
  return text;
}

}  // namespace millrace::internal
