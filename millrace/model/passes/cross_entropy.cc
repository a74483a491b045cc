#include "millrace/model/passes/cross_entropy.h"

#include <ATen/core/Reduction.h>
#include <ATen/ops/_log_softmax.h>
#include <ATen/ops/_log_softmax_backward_data.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/nll_loss_backward.h>
#include <ATen/ops/nll_loss_forward.h>
#include <ATen/ops/scalar_tensor.h>

#include <algorithm>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

// The first five arguments of both operators.
struct CrossEntropyCall {
  explicit CrossEntropyCall(const KernelCall& call)
      : scores(call.tensor(0)),
        dim(call.integer(1)),
        target(call.tensor(2)),
        reduction(call.integer(3)),
        ignore_index(call.integer(4)) {}

  bool suits_kernel() const {
    return is_cpu_float(scores, 2) && (dim == 1 || dim == -1) && target.defined() &&
           target.is_cpu() && target.scalar_type() == at::kLong && target.dim() == 1 &&
           target.size(0) == scores.size(0);
  }

  std::optional<kernels::LogitRow> row(const at::Tensor& logits, int64_t index) const {
    return logit_row(logits, target, index, ignore_index);
  }

  const at::Tensor& scores;
  int64_t dim;
  const at::Tensor& target;
  int64_t reduction;
  int64_t ignore_index;
};

// Its last two results are for the backward pass: the logits and their SoftmaxSums [rows, 2], or
// the log-probabilities and an empty tensor.
Tensors fused_cross_entropy(const KernelCall& call) {
  const CrossEntropyCall given(call);
  if (!given.suits_kernel()) {
    const at::Tensor log_p = at::_log_softmax(given.scores, given.dim, false);
    const auto [loss, total_weight] = at::nll_loss_forward(log_p, given.target, std::nullopt,
                                                           given.reduction, given.ignore_index);
    return {loss, total_weight, log_p, at::empty({0}, log_p.options())};
  }
  const at::Tensor logits = given.scores.contiguous();
  const at::Tensor sums = at::empty({logits.size(0), 2}, logits.options());
  auto* out = sums.data_ptr<float>();
  std::vector<std::optional<double>> losses(logits.size(0));
  parallel_ranges(logits.size(0), logits.size(1), [&](int64_t begin, int64_t end) {
    for (int64_t r = begin; r < end; ++r) {
      const std::optional<kernels::LogitRow> row = given.row(logits, r);
      const kernels::RowLoss found = row ? kernels::cross_entropy_loss(*row) : kernels::RowLoss();
      out[2 * r] = found.sums.top;
      out[2 * r + 1] = found.sums.others;
      if (row) {
        losses[r] = found.loss;
      }
    }
  });
  double loss = 0;
  double count = 0;
  for (const std::optional<double>& of_row : losses) {
    loss += of_row.value_or(0);
    count += of_row ? 1 : 0;
  }
  return {at::scalar_tensor(given.reduction == at::Reduction::Mean ? loss / count : loss,
                            logits.options()),
          at::scalar_tensor(count, logits.options()), logits, sums};
}

Tensors fused_cross_entropy_backward(const KernelCall& call) {
  const CrossEntropyCall given(call);
  const at::Tensor& scores = given.scores;
  const at::Tensor& sums = call.tensor(5);
  const at::Tensor& gradient = call.tensor(6);
  const at::Tensor& total_weight = call.tensor(7);
  if (sums.numel() == 0) {
    const at::Tensor of_log_p =
        at::nll_loss_backward(gradient, scores, given.target, std::nullopt, given.reduction,
                              given.ignore_index, total_weight);
    return {at::_log_softmax_backward_data(of_log_p, scores, given.dim, scores.scalar_type())};
  }
  const double scale = gradient.item<double>() /
                       (given.reduction == at::Reduction::Mean ? total_weight.item<double>() : 1.0);
  const at::Tensor result =
      is_exclusive(scores) ? scores : at::empty(scores.sizes(), scores.options());
  const auto* saved = sums.const_data_ptr<float>();
  auto* rows = result.data_ptr<float>();
  parallel_ranges(scores.size(0), scores.size(1), [&](int64_t begin, int64_t end) {
    for (int64_t r = begin; r < end; ++r) {
      float* out = rows + r * scores.size(1);
      if (const std::optional<kernels::LogitRow> row = given.row(scores, r)) {
        kernels::cross_entropy_gradient(*row, kernels::SoftmaxSums{saved[2 * r], saved[2 * r + 1]},
                                        scale, out);
      } else {
        std::fill_n(out, scores.size(1), 0.0F);
      }
    }
  });
  return {result};
}

const InternalOperator kCrossEntropyOperator(
    "millrace::cross_entropy(Tensor logits, int dim, Tensor target, int reduction, "
    "int ignore_index) -> (Tensor, Tensor, Tensor, Tensor)",
    &fused_cross_entropy);
const InternalOperator kCrossEntropyBackwardOperator(
    "millrace::cross_entropy_backward(Tensor scores, int dim, Tensor target, int reduction, "
    "int ignore_index, Tensor sums, Tensor gradient, Tensor total_weight) -> Tensor",
    &fused_cross_entropy_backward);

// Whether it is that operator, and its arguments from `first` on are these values and constants.
bool is_call_of(const GraphNode* node, const char* op, std::size_t first,
                const GraphList& arguments) {
  return node != nullptr && node->op == op && first + arguments.size() <= node->arguments.size() &&
         std::equal(arguments.begin(), arguments.end(),
                    node->arguments.begin() + static_cast<std::ptrdiff_t>(first));
}

// Whether only the loss and the two backward nodes read the log_softmax's result.
bool is_plain_cross_entropy(const GraphNode& softmax, const UseDefIndex& index,
                            const LayerGraphs& layer) {
  const GraphValue log_p = softmax.outputs.front();
  const std::vector<ValueUse>& users = index.uses(log_p);
  if (users.size() != 3 || users[0].graph != &layer.forward || users[1].graph == &layer.forward ||
      !is_call_of(users[0].node, "aten::nll_loss_forward", 0, {log_p})) {
    return false;
  }
  const GraphList& given = users[0].node->arguments;
  const auto reduces = [&](int64_t reduction) {
    const GraphList expected = {log_p, given[1], GraphArgument(), reduction, given[4]};
    return is_call_of(users[0].node, "aten::nll_loss_forward", 0, expected) &&
           is_call_of(users[1].node, "aten::nll_loss_backward", 1, expected);
  };
  if (!reduces(at::Reduction::Mean) && !reduces(at::Reduction::Sum)) {
    return false;
  }
  const GraphValues& of_log_p = users[1].node->outputs;
  return users[0].node->outputs.size() == 2 && of_log_p.size() == 1 &&
         index.has_one_use(of_log_p[0]) &&
         is_call_of(users[2].node, "aten::_log_softmax_backward_data", 0,
                    {of_log_p[0], log_p, softmax.arguments[1]});
}

// Turns the four nodes into two, and empties the others.
void replace_cross_entropy(GraphNode& softmax, const std::vector<ValueUse>& users,
                           LayerGraphs& layer) {
  GraphNode& loss = *users[0].node;
  GraphNode& loss_backward = *users[1].node;
  GraphNode& softmax_backward = *users[2].node;
  const GraphValue scores = layer.new_value();
  const GraphValue sums = layer.new_value();
  GraphList arguments = {softmax.arguments[0], softmax.arguments[1], loss.arguments[1],
                         loss.arguments[3], loss.arguments[4]};
  loss = make_node("millrace::cross_entropy", arguments,
                   {loss.outputs[0], loss.outputs[1], scores, sums});
  arguments[0] = scores;
  arguments.insert(arguments.end(), {sums, loss_backward.arguments[0], loss_backward.arguments[6]});
  softmax_backward =
      make_node("millrace::cross_entropy_backward", std::move(arguments), softmax_backward.outputs);
  softmax = GraphNode();
  loss_backward = GraphNode();
}

}  // namespace

std::optional<kernels::LogitRow> logit_row(const at::Tensor& logits, const at::Tensor& target,
                                           int64_t index, int64_t ignore_index) {
  const int64_t label = target.const_data_ptr<int64_t>()[index * target.stride(0)];
  if (label == ignore_index) {
    return std::nullopt;
  }
  const int64_t classes = logits.size(1);
  TORCH_CHECK(label >= 0 && label < classes, "Target ", label, " is out of bounds.");
  return kernels::LogitRow{logits.const_data_ptr<float>() + index * classes, classes, label};
}

// Replaces each log_softmax that only an unweighted, summed or averaged nll_loss reads, and their
// backward nodes. The forward pass then saves the logits, and the backward pass overwrites them
// with their gradient. For other tensors than float32 [rows, classes], libtorch's operators still
// run.
void fuse_cross_entropy(LoweredLayer& layer) {
  for (GraphNode& node : layer.forward.nodes) {
    if (!is_call_of(&node, "aten::_log_softmax", 2, {GraphArgument(false)}) ||
        node.outputs.size() != 1) {
      continue;
    }
    if (const UseDefIndex index(layer); is_plain_cross_entropy(node, index, layer)) {
      replace_cross_entropy(node, index.uses(node.outputs.front()), layer);
    }
  }
  erase_emptied_nodes(layer);
}

}  // namespace millrace::internal
