// Muon for hidden matrices, and AdamW for all other parameters. For a matrix W with gradient G:
//   M = momentum M + (1 - momentum) G,  U = (1 - momentum) G + momentum M (without Nesterov, M),
//   delta = -lr (scale orthogonalize(U) + weight_decay W).
// M is kept in Adam's first moment, which a matrix does not otherwise need.
//
// Source: Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024, and for
// the default scale Liu et al., "Muon is Scalable for LLM Training", arXiv:2502.16982; both as
// torch.optim.Muon implements them. That iterates in bfloat16. We use the weights' dtype, because
// the iteration amplifies rounding errors and many CPUs have no fast bfloat16 product.
#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/model/optim/internal/adam.h"

namespace millrace::builtin_optimizers {
namespace {

// Maps each singular value s of matrix / |matrix| five times to a s + b s^3 + c s^5, which takes
// all but the smallest close to 1.
at::Tensor newton_schulz(const at::Tensor& matrix, double least_norm) {
  constexpr int kIterations = 5;
  constexpr double kLinear = 3.4445;
  constexpr double kCubic = -4.7750;
  constexpr double kQuintic = 2.0315;
  const bool is_tall = matrix.size(0) > matrix.size(1);  // then the transpose has the smaller Gram
  at::Tensor x = matrix.div(matrix.norm().clamp_min(least_norm));
  if (is_tall) {
    x = x.t();
  }
  for (int i = 0; i < kIterations; ++i) {
    const at::Tensor gram = x.mm(x.t());
    x = x.addmm(gram.addmm(gram, gram, kCubic, kQuintic), x, kLinear);
  }
  return is_tall ? x.t() : x;
}

double muon_scale(const MatrixShape& shape, bool match_rms_adamw) {
  constexpr double kRmsOfAdamw = 0.2;
  const auto rows = static_cast<double>(shape.rows);
  const auto columns = static_cast<double>(shape.columns);
  return match_rms_adamw ? kRmsOfAdamw * std::sqrt(std::max(rows, columns))
                         : std::sqrt(std::max(1.0, rows / columns));
}

class Muon final : public internal::Adam {
 public:
  Muon(const TrainConfig& config, FlatLayout layout, std::vector<bool> matrices)
      : internal::Adam(config, std::move(layout), internal::AdamDecay::kOfWeights) {
    update_as_matrices(std::move(matrices));
  }

 private:
  at::Tensor delta_of_matrix(const DeviceUpdate& parameter, const MatrixShape& shape) override {
    const auto as_matrix = [&shape](const at::Tensor& padded) {
      return padded.narrow(0, 0, shape.rows * shape.columns).view({shape.rows, shape.columns});
    };
    const Hyperparameters& settings = parameter.settings;
    const at::Tensor m = parameter.part_of(first_moment());
    m.lerp_(parameter.gradient, 1 - settings.momentum);
    const at::Tensor& direction =
        settings.nesterov ? parameter.gradient.lerp_(m, settings.momentum) : m;
    at::Tensor delta = parameter.current.mul(-settings.lr * settings.weight_decay);
    as_matrix(delta).sub_(newton_schulz(as_matrix(direction), settings.epsilon),
                          settings.lr * muon_scale(shape, settings.match_rms_adamw));
    return delta;
  }
};

}  // namespace

std::unique_ptr<Optimizer> muon(const TrainConfig& config, FlatLayout layout) {
  TrainConfig with_defaults = config;
  with_defaults.nesterov = config.nesterov.value_or(true);
  with_defaults.match_rms_adamw = config.match_rms_adamw.value_or(true);
  std::vector<bool> matrices = orthogonalized(config, layout);
  return std::make_unique<Muon>(with_defaults, std::move(layout), std::move(matrices));
}

}  // namespace millrace::builtin_optimizers
