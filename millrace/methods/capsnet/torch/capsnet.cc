// CapsNet: Sabour, Frosst and Hinton, "Dynamic Routing Between Capsules", NeurIPS 2017, section 4.
//
// PDR-CapsNet: Javadinia and Baniasadi, "PDR-CapsNet: an Energy-Efficient Parallel Approach to
// Dynamic Routing in Capsule Networks", arXiv 2310.03212. Only the abstract was available, so the
// architecture is our reconstruction. The primary capsules are divided among branches, each of
// which routes its own to all classes. The branches' totals are added and then squashed, so one
// branch is ordinary routing. Smaller, deeper convolutions leave fewer capsules, and all but the
// first belong to a branch, so that little work is serial.
#include <fmt/format.h>

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/methods/capsnet/torch/capsule_decoder.h"
#include "millrace/methods/capsnet/torch/capsules.h"
#include "millrace/model/builtin/size_limits.h"
#include "millrace/model/layers.h"
#include "millrace/model/model.h"
#include "millrace/model/opaque.h"

namespace millrace {
namespace {

constexpr int64_t kPrimaryCapsuleSize = 8;
constexpr int64_t kClassCapsuleSize = 16;
constexpr int64_t kCapsuleTypeLimit = 1024;
constexpr int64_t kRoutingIterationLimit = 100;

struct CapsNetOptions {
  int64_t width;
  int64_t capsule_types;  // of all branches together
  int64_t iterations;
  int64_t branches = 1;
  bool deep = false;
};

CapsNetOptions read_capsnet_options(Reader& options, int64_t width, int64_t capsule_types) {
  return {internal::size_option(options, "width", width),
          bounded_count(options, "capsules", 1, kCapsuleTypeLimit, capsule_types),
          bounded_count(options, "iterations", 1, kRoutingIterationLimit, 3)};
}

// Appends layers one after the other. A copy starts a branch.
struct CapsNetPath {
  Model* model;
  TensorSpec spec;  // of the last layer's output
  int last = kModelInput;
  std::string prefix{};

  void append(LayerPtr layer) {
    spec = layer->output({spec});
    last = model->append(std::move(layer), {last});
  }

  // An image that is smaller than the kernel gets more padding. Any other input is conv2d's to
  // refuse.
  void convolve(const std::string& name, int64_t out, int64_t kernel, int64_t padding,
                int64_t stride) {
    const std::vector<int64_t>& shape = spec.sample_shape;
    const bool is_image = shape.size() == 3;
    const int64_t missing = is_image ? kernel - std::min(shape[1], shape[2]) : 0;
    append(conv2d(prefix + name, is_image ? shape[0] : 1, out, kernel,
                  std::max(padding, (missing + 1) / 2), stride));
  }

  void conv_relu(int number, int64_t out, int64_t kernel, int64_t padding, int64_t stride) {
    convolve(fmt::format("conv{}", number), out, kernel, padding, stride);
    append(relu(fmt::format("{}relu{}", prefix, number)));
  }
};

// From the shared features to the totals of the class capsules. Returns the last layer.
int append_routing_branch(CapsNetPath path, const CapsNetOptions& options, int64_t classes) {
  const int64_t channels = options.capsule_types / options.branches * kPrimaryCapsuleSize;
  if (options.deep) {
    path.conv_relu(2, 2 * options.width, 3, 1, 1);
    path.conv_relu(3, 4 * options.width, 3, 1, 2);
    path.conv_relu(4, 4 * options.width, 3, 1, 1);
    path.convolve("primary", channels, 3, 1, 2);
  } else {
    path.convolve("primary", channels, 9, 0, 2);
  }
  path.append(primary_capsules(path.prefix + "capsules", kPrimaryCapsuleSize));
  path.append(capsule_predictions(path.prefix + "predictions",
                                  {path.spec.sample_shape[0], kPrimaryCapsuleSize},
                                  {classes, kClassCapsuleSize}));
  return path.model->append(dynamic_routing(path.prefix + "routing", options.iterations));
}

// From the totals of the class capsules to the loss.
void append_capsule_head(Model& model, ModelRequest& request) {
  const double weight = request.options.number("reconstruction", 0);
  if (weight < 0) {
    throw request.options.error(
        "reconstruction",
        fmt::format("expected a weight such as 0.0005, or 0 for no decoder, found {}", weight));
  }
  if (weight == 0) {
    model.append(capsule_lengths("lengths"));
    model.loss = margin_loss();
    return;
  }
  const int capsules = model.append(
      opaque_function("squash", [](at::TensorList inputs) { return squash_capsules(inputs[0]); }));
  model.append(capsule_decoder("decoder", {request.num_classes, kClassCapsuleSize},
                               {512, 1024, request.input.sample_elements()}),
               {capsules, kModelInput});
  model.loss = margin_and_reconstruction_loss(weight);
}

Model capsule_network(const char* name, ModelRequest& request, const CapsNetOptions& options) {
  Model model;
  model.name = name;
  model.input = request.input;
  model.target = {{}, at::kLong};

  CapsNetPath trunk{&model, request.input};
  if (options.deep) {
    trunk.conv_relu(1, options.width, 5, 2, 2);
  } else {
    trunk.conv_relu(1, options.width, 9, 0, 1);
  }
  std::vector<int> totals;
  for (int64_t b = 1; b <= options.branches; ++b) {
    CapsNetPath branch = trunk;
    branch.prefix = options.branches == 1 ? "" : fmt::format("branch{}.", b);
    totals.push_back(append_routing_branch(std::move(branch), options, request.num_classes));
  }
  if (totals.size() > 1) {
    model.append(add("merge"), totals);
  }
  append_capsule_head(model, request);
  internal::check_parameter_count(model, request.options);
  return model;
}

}  // namespace

Model capsnet(ModelRequest& request) {
  return capsule_network("capsnet", request, read_capsnet_options(request.options, 256, 32));
}

Model pdr_capsnet(ModelRequest& request) {
  Reader& reader = request.options;
  CapsNetOptions options = read_capsnet_options(reader, 32, 16);
  options.branches = bounded_count(reader, "branches", 1, kCapsuleTypeLimit, 2);
  if (options.capsule_types % options.branches != 0) {
    throw reader.error("branches",
                       fmt::format("{} capsule types cannot be divided equally among {} branches; "
                                   "set model.capsules to a multiple of {}",
                                   options.capsule_types, options.branches, options.branches));
  }
  const std::string features = reader.text("features", "deep");
  if (features != "deep" && features != "shallow") {
    throw reader.error("features",
                       fmt::format("expected `deep` or `shallow`, found {}{}", in_quotes(features),
                                   did_you_mean(features, {"deep", "shallow"})));
  }
  options.deep = features == "deep";
  return capsule_network("pdr-capsnet", request, options);
}

}  // namespace millrace
