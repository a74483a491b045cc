// The law of PowerSGD. The method is linear in the gradients, so the replicas must together do what
// one worker does with their sum and a single error buffer.
#include <ATen/ops/zeros.h>
#include <ATen/ops/zeros_like.h>

#include "millrace/base/random.h"
#include "millrace/tools/verify/internal/rule_laws.h"

namespace millrace::internal {
namespace {

struct PowerIteration {
  int64_t offset;
  RandomKey key;
  at::Tensor error;  // [rows, columns]
  at::Tensor q;      // [rank, columns]
};

std::vector<PowerIteration> power_iterations(const StageRun& run) {
  const int64_t rank = run.options.integer("rank");
  const RandomKey key = RandomKey(run.train->seed).with("powersgd");
  std::vector<PowerIteration> all;
  uint64_t number = 0;  // among all matrices
  for (const ParameterSlot& slot : run.layout->slots()) {
    if (slot.shape.size() < 2 || slot.elements == 0) {
      continue;
    }
    const RandomKey own_key = key.with(number++);
    const int64_t rows = slot.shape.front();
    const int64_t columns = slot.elements / rows;
    if (rank < rows && 2 * rank * (rows + columns) < slot.elements) {
      all.push_back({slot.offset, own_key, at::zeros({rows, columns}, at::kDouble),
                     at::zeros({rank, columns}, at::kDouble)});
    }
  }
  return all;
}

// An orthonormal basis of the columns of M Q, as rows; zeros in place of dependent ones.
at::Tensor power_basis(const PowerIteration& state, const at::Tensor& matrix) {
  at::Tensor basis = at::zeros({state.q.size(0), matrix.size(0)}, at::kDouble);
  for (int64_t k = 0; k < state.q.size(0); ++k) {
    const at::Tensor q = state.q.select(0, k).clone();
    if (q.norm().item<double>() == 0) {
      const RandomKey draws = state.key.with(static_cast<uint64_t>(k));
      for (int64_t i = 0; i < q.numel(); ++i) {
        q.data_ptr<double>()[i] = draws.normal(static_cast<uint64_t>(i));
      }
    }
    const at::Tensor column = matrix.mv(q);
    const at::Tensor rest = column.sub(basis.t().mv(basis.mv(column)));
    const auto length = rest.norm().item<double>();
    if (length > 1e-4 * column.norm().item<double>()) {
      basis.select(0, k).copy_(rest.div(length));
    }
  }
  return basis;
}

// Replaces the matrix's part of the mean gradient by its approximation.
void approximate_matrix(PowerIteration& state, const at::Tensor& mean_gradient) {
  const at::Tensor gradient =
      mean_gradient.narrow(0, state.offset, state.error.numel()).view_as(state.error);
  const at::Tensor matrix = gradient.add(state.error);
  const at::Tensor basis = power_basis(state, matrix);
  state.q = basis.mm(matrix);
  gradient.copy_(basis.t().mm(state.q));
  state.error = matrix.sub(gradient);
}

}  // namespace

void check_powersgd(const StageRun& run, Judge& judge) {
  std::vector<PowerIteration> matrices = power_iterations(run);
  std::vector<at::Tensor> weights(static_cast<std::size_t>(run.num_replicas()), run.initial);
  for (int64_t step = 0; step < run.num_steps(); ++step) {
    const at::Tensor mean = at::zeros_like(run.initial);
    for (int replica = 0; replica < run.num_replicas(); ++replica) {
      mean.add_(run.gradient(step, replica), 1 / run.all(step));
    }
    if (step >= run.options.integer("warmup")) {
      for (PowerIteration& state : matrices) {
        approximate_matrix(state, mean);
      }
    }
    for (int replica = 0; replica < run.num_replicas(); ++replica) {
      at::Tensor& own = weights[static_cast<std::size_t>(replica)];
      own = own.add(judge.optimize(replica, step, run.weights_before(step, replica), mean, 1,
                                   run.rate(step)));
    }
    judge.expect_all_after(step, weights);
  }
  judge.expect_end(weights.front());
}

}  // namespace millrace::internal
