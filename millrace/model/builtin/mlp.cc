// Linear layers with a ReLU between each two. Every linear and every ReLU is a layer of its own, so
// that a planner may cut anywhere. For data without classes it predicts one number.
#include <fmt/format.h>

#include "millrace/model/builtin/size_limits.h"
#include "millrace/model/internal/classification.h"
#include "millrace/model/layers.h"
#include "millrace/model/model.h"

namespace millrace {

Model mlp(ModelRequest& request) {
  const int64_t depth = internal::depth_option(request.options, "depth", 8);
  const int64_t width = internal::size_option(request.options, "width", 256);

  Model model;
  model.name = "mlp";
  model.input = request.input;
  const bool regresses = request.num_classes == 0;
  if (regresses && request.options.has("loss")) {
    throw request.options.error(
        "loss",
        R"(a regression uses the squared error; remove this key, or set data.task = "classification")");
  }
  model.target = regresses ? TensorSpec{{1}, request.dtype} : TensorSpec{{}, at::kLong};
  model.loss = regresses ? half_squared_error() : internal::classification_loss(request.options);
  const int64_t outputs = regresses ? 1 : request.num_classes;
  model.append(flatten("flatten"));
  int64_t in = request.input.sample_elements();
  for (int64_t i = 1; i <= depth; ++i) {
    const int64_t out = i == depth ? outputs : width;
    model.append(linear(fmt::format("linear{}", i), in, out));
    if (i < depth) {
      model.append(relu(fmt::format("relu{}", i)));
    }
    in = out;
  }
  internal::check_parameter_count(model, request.options);
  return model;
}

}  // namespace millrace
