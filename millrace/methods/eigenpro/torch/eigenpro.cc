// EigenPro 2.0: Ma and Belkin, "Kernel machines that adapt to GPUs for effective large batch
// training", MLSys 2019.
//
// SGD on a kernel machine gains from a larger batch only up to 1 / (the top eigenvalue of K / n),
// which is a handful of samples. Flattening the top of the spectrum raises that critical batch size
// to what the device holds, and leaves the solution unchanged. The spectrum of a subsample gives
// the preconditioner, the batch size and the step size.
//
// Our reconstruction: the default bandwidth, the floor on eigenvalues, the reserve on a small
// device, the rounding of the batch size, and the division of the centres among ranks.
#include <ATen/ops/linalg_eigh.h>
#include <ATen/ops/tensor.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <future>
#include <utility>

#include "millrace/base/random.h"
#include "millrace/base/text.h"
#include "millrace/core/limits.h"
#include "millrace/methods/eigenpro/torch/kernel_layer.h"
#include "millrace/methods/eigenpro/torch/one_hot_loss.h"
#include "millrace/model/model.h"

namespace millrace {
namespace {

// Below 1, it flattens a little less than fully, since the eigenvectors are estimates.
constexpr double kFlatteningPower = 0.95;
constexpr int64_t kMostEigenvectors = 1000;

// Of the kernel matrix divided by its size. The kernel's diagonal, the paper's beta, is 1.
struct KernelSpectrum {
  double top = 0;
  double flattened_top = 0;
  at::Tensor factor{};  // see KernelMachine; one column per flattened eigenvalue
};

// Ascending.
std::vector<int64_t> draw_subsample(const ModelRequest& request, int64_t samples) {
  constexpr int64_t kLimit = 20'000;
  const int64_t given = bounded_count(request.options, "subsample", 0, kLimit, 0);
  const int64_t standard = samples < 100'000 ? 2000 : 12'000;
  std::vector<int64_t> rows = permutation(RandomKey(request.seed).with("subsample"), samples);
  rows.resize(static_cast<std::size_t>(std::min(samples, given > 0 ? given : standard)));
  std::ranges::sort(rows);
  return rows;
}

internal::RadialKernel read_radial_kernel(Reader& options, const at::Tensor& points) {
  const std::string name = options.text("kernel", "laplacian");
  if (name != "laplacian" && name != "gaussian") {
    throw options.error(
        "kernel", fmt::format("expected `laplacian` or `gaussian`, found {}", in_quotes(name)));
  }
  internal::RadialKernel kernel{name == "gaussian", options.quantity("bandwidth", 0)};
  if (kernel.bandwidth == 0) {
    const double variance =
        internal::squared_norms(points.sub(points.mean(0))).mean().item<double>();
    const double rms_distance = std::sqrt(2 * variance);
    kernel.bandwidth = kernel.gaussian ? rms_distance / 2 : rms_distance;
  }
  if (kernel.bandwidth == 0 || !std::isfinite(kernel.bandwidth)) {
    throw options.error("bandwidth",
                        "the training samples are all equal or not finite, so they give no "
                        "bandwidth; check the data, or set one");
  }
  return kernel;
}

// The largest batch whose kernel block fits beside the centres, the weights and the eigenvectors.
int64_t batch_that_fits(const ModelRequest& request, const at::Tensor& centres, int64_t subsample) {
  const auto samples = static_cast<double>(centres.size(0));
  const double usable_bytes = request.memory_bytes - std::min(1e9, request.memory_bytes / 2);
  const double elements = usable_bytes / static_cast<double>(centres.element_size()) -
                          static_cast<double>(kMostEigenvectors * subsample);
  const double batch =
      elements / samples - static_cast<double>(centres.size(1) + 3 * request.num_classes + 1);
  return static_cast<int64_t>(std::clamp(batch, 1.0, samples));
}

// The eigenvalue to which larger ones are flattened: the least whose critical batch size the device
// can still use. `values` descend.
double flattening_level(const at::Tensor& values, int64_t most_batch) {
  constexpr int64_t kLeastDepth = 5;
  const int64_t size = values.size(0);
  const auto batch = static_cast<double>(std::clamp(most_batch, (size + 4) / 5, size));
  const double least = std::pow(batch, -1 / kFlatteningPower);
  const int64_t wanted = std::max(values.gt(least).sum().item<int64_t>() - 1, kLeastDepth);
  const int64_t depth = std::max<int64_t>(1, std::min({wanted, size / 3 - 1, kMostEigenvectors}));
  // With few features the fifth eigenvalue can be far lower, which would only slow training down.
  return std::max(values.select(0, depth - 1).item<double>(), least);
}

// `points` are float64.
KernelSpectrum estimate_spectrum(const internal::RadialKernel& kernel, const at::Tensor& points,
                                 bool preconditions, int64_t most_batch, at::ScalarType dtype) {
  const auto size = static_cast<double>(points.size(0));
  const auto [ascending, vectors] = at::linalg_eigh(
      internal::kernel_matrix(kernel, points, points, internal::squared_norms(points)).div_(size));
  const at::Tensor values = ascending.flip({0});
  const auto top = values.select(0, 0).item<double>();
  const double level = preconditions ? std::min(top, flattening_level(values, most_batch)) : top;
  const auto count = values.gt(level).sum().item<int64_t>();
  const at::Tensor leading = values.narrow(0, 0, count);
  const at::Tensor shrink = leading.reciprocal().mul_(level).pow_(kFlatteningPower);
  const at::Tensor scales = shrink.neg().add_(1).clamp_min_(0).div_(leading).div_(size).sqrt_();
  const at::Tensor directions = vectors.flip({1}).narrow(1, 0, count);
  return {.top = top,
          .flattened_top = top * std::pow(level / top, kFlatteningPower),
          .factor = directions.mul(scales).to(dtype).contiguous()};
}

StepRule eigenpro_step_rule(const KernelSpectrum& spectrum, double bandwidth, int64_t most_batch,
                            int64_t samples) {
  const double top = spectrum.flattened_top;
  const int64_t largest = std::min(static_cast<int64_t>(1 / top + 1), most_batch);
  // An epoch leaves out its incomplete last batch, so that rest is made small.
  const int64_t steps = (samples + largest - 1) / largest;
  return {.batch = samples / steps,
          .lr =
              [top](int64_t batch) {
                const auto m = static_cast<double>(batch);
                return m < 1 / top + 1 ? m : 0.99 * 2 * m / (1 + (m - 1) * top);
              },
          .reason = fmt::format("bandwidth {:.4g}; critical batch size {:.1f}, or {:.1f} with {} "
                                "eigenvalues flattened; memory allows {}",
                                bandwidth, 1 / spectrum.top, 1 / top, spectrum.factor.size(1),
                                most_batch)};
}

}  // namespace

Model eigenpro(ModelRequest& request) {
  if (!request.training_inputs || !at::isFloatingType(request.input.dtype)) {
    throw request.options.error(
        "name", "eigenpro needs a dataset of real-valued samples, such as images or `csv`");
  }
  const bool preconditions = request.options.boolean("precondition", true);
  const at::Tensor centres = request.training_inputs().flatten(1).contiguous();
  const int64_t samples = centres.size(0);
  std::vector<int64_t> subsample = draw_subsample(request, samples);
  const at::Tensor points =
      centres.index_select(0, at::tensor(at::IntArrayRef(subsample))).to(at::kDouble);
  const internal::RadialKernel kernel = read_radial_kernel(request.options, points);
  const int64_t most_batch = batch_that_fits(request, centres, points.size(0));
  // Deferred, because evaluation and prediction do not need it.
  const std::shared_future<KernelSpectrum> spectrum =
      std::async(std::launch::deferred, estimate_spectrum, kernel, points, preconditions,
                 most_batch, request.dtype)
          .share();
  if (!preconditions) {
    subsample.clear();
  }

  Model model;
  model.name = "eigenpro";
  model.data_tensors["kernel.bandwidth"] =
      at::tensor(kernel.bandwidth, at::TensorOptions(at::kDouble));
  model.input = request.input;
  model.target = {{}, at::kLong};
  model.loss = internal::one_hot_squared_error();
  model.append(
      internal::kernel_layer("kernel", {.centres = centres,
                                        .kernel = kernel,
                                        .outputs = request.num_classes,
                                        .subsample = std::move(subsample),
                                        .factor = [spectrum] { return spectrum.get().factor; }}));
  model.step_rule = [spectrum, kernel, most_batch, samples] {
    return eigenpro_step_rule(spectrum.get(), kernel.bandwidth, most_batch, samples);
  };
  return model;
}

}  // namespace millrace
