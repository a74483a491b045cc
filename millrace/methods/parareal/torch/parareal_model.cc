// A residual network in parareal form (model/parareal.h). Its `blocks` pre-activation blocks (He et
// al., "Identity Mappings in Deep Residual Networks", ECCV 2016) are divided into `branches`
// subnetworks. With one branch it is the ordinary serial network.
//
// Our choices, not the paper's: all blocks have one width and resolution, C_j is a 3x3 convolution
// with stride 2, and F_j is `coarse` residual units of one convolution each.
#include <fmt/format.h>

#include "millrace/base/counted.h"
#include "millrace/model/builtin/size_limits.h"
#include "millrace/model/internal/classification.h"
#include "millrace/model/layers.h"
#include "millrace/model/parareal.h"

namespace millrace {
namespace {

struct ResidualUnits {
  int64_t count = 0;
  int convolutions = 0;  // of each unit
  int64_t width = 0;
};

// Each unit adds to its input the result of batch norm, ReLU and a convolution, so many times.
int append_residual_units(Model& model, const std::string& prefix, const ResidualUnits& units,
                          int from) {
  for (int64_t unit = 1; unit <= units.count; ++unit) {
    int x = from;
    for (int k = 1; k <= units.convolutions; ++k) {
      const auto name = [&](const char* kind) {
        return fmt::format("{}{}.{}{}", prefix, unit, kind, k);
      };
      model.append(batch_norm2d(name("bn"), units.width), {x});
      model.append(relu(name("relu")));
      x = model.append(conv2d(name("conv"), units.width, units.width, 3, 1, 1, /*bias=*/false));
    }
    from = model.append(add(fmt::format("{}{}.add", prefix, unit)), {x, from});
  }
  return from;
}

}  // namespace

Model parareal(ModelRequest& request) {
  constexpr int64_t kMostCoarseUnits = 16;
  Reader& options = request.options;
  const int64_t num_blocks = internal::depth_option(options, "blocks", 12);
  const int64_t num_branches = internal::depth_option(options, "branches", 2);
  const int64_t width = internal::size_option(options, "width", 16);
  const ResidualUnits fine{num_blocks / num_branches, 2, width};
  const ResidualUnits coarse{bounded_count(options, "coarse", 0, kMostCoarseUnits, 1), 1, width};
  if (num_blocks % num_branches != 0) {
    throw options.error("branches", fmt::format("{} cannot be divided into {} equal "
                                                "branches; make blocks a multiple of branches",
                                                counted(num_blocks, "block"), num_branches));
  }

  Model model;
  model.name = "parareal";
  model.input = request.input;
  model.target = {{}, at::kLong};
  model.loss = internal::classification_loss(options);

  // The first convolution rejects an input that is no image.
  const std::vector<int64_t>& shape = request.input.sample_shape;
  const int64_t channels = shape.size() == 3 ? shape[0] : 1;
  const auto preprocess = [&](int j, int from) {
    return model.append(
        conv2d(fmt::format("branch{}.stem", j), channels, width, 3, 1, 2, /*bias=*/false), {from});
  };
  const auto subnetwork = [&](int j, int from) {
    return append_residual_units(model, fmt::format("branch{}.block", j), fine, from);
  };
  const auto approximation = [&](int j, int from) {
    return append_residual_units(model, fmt::format("coarse{}.unit", j), coarse, from);
  };
  const int features = append_parareal(model, static_cast<int>(num_branches),
                                       {preprocess, subnetwork, approximation});
  model.append(batch_norm2d("bn", width), {features});
  model.append(relu("relu"));
  model.append(global_average_pool("pool"));
  model.append(linear("fc", width, request.num_classes));
  internal::check_parameter_count(model, options);
  return model;
}

}  // namespace millrace
