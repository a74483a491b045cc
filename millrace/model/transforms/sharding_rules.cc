#include "millrace/model/transforms/sharding_rules.h"

#include <c10/util/accumulate.h>

#include <algorithm>
#include <map>
#include <stdexcept>
#include <string>
#include <utility>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ops/attention.h"

namespace millrace::internal {
namespace {

// Like the functions of node_arguments.h, a rule throws where it does not apply.
void require_of_rule(bool holds) {
  if (!holds) {
    throw std::out_of_range("the operator needs the whole tensor");
  }
}

// Where the chunks of `from` lie once its elements are arranged as `to`.
Sharding reshaped_sharding(Sharding sharding, const ValueShape& from, const ValueShape& to,
                           int parts) {
  require_of_rule(c10::multiply_integers(from) == c10::multiply_integers(to));
  const int64_t run =
      sharding.chunk *
      c10::multiply_integers(at::IntArrayRef(from).slice(wrap_dim(sharding.dim, from.size()) + 1));
  int64_t stride = 1;
  for (int64_t dim = -1;; --dim) {
    const int64_t size = to[wrap_dim(dim, to.size())];
    if (run % stride == 0 && stride * size % (run * parts) == 0) {
      return {dim, run / stride};
    }
    stride *= size;
  }
}

class ShardingRules {
 public:
  ShardingRules(const GraphNode& node, std::size_t argument, Sharding sharding,
                const ShapePair& shapes, int part, int parts)
      : node_(node),
        argument_(argument),
        sharding_(sharding),
        shapes_(shapes),
        part_(part),
        parts_(parts),
        result_{node, Placements(node.arguments.size()), Placements(node.outputs.size())} {}

  ShardedNode apply() {
    using Rule = void (ShardingRules::*)();
    static const std::map<std::string, Rule> rules = {
        {"aten::unsqueeze", &ShardingRules::add_dim},
        {"aten::stack", &ShardingRules::add_dim},
        {"aten::select.int", &ShardingRules::remove_dim},
        {"aten::unbind.int", &ShardingRules::remove_dim},
        {"aten::select_backward", &ShardingRules::select_backward},
        {"aten::expand", &ShardingRules::expand},
        {"aten::t", &ShardingRules::permute},
        {"aten::transpose.int", &ShardingRules::permute},
        {"aten::permute", &ShardingRules::permute},
        {"aten::slice.Tensor", &ShardingRules::slice},
        {"aten::slice_backward", &ShardingRules::slice_backward},
        {"aten::split.Tensor", &ShardingRules::split},
        {"aten::split_with_sizes", &ShardingRules::split},
        {"aten::cat", &ShardingRules::concatenate},
        {"aten::sum.dim_IntList", &ShardingRules::reduce},
        {"aten::mean.dim", &ShardingRules::reduce},
        {"millrace::attention", &ShardingRules::attention},
        {"millrace::attention_backward", &ShardingRules::attention},
        {"millrace::rotary", &ShardingRules::within_rows},
        {"millrace::rms_norm", &ShardingRules::within_rows},
        {"millrace::rms_norm_backward", &ShardingRules::within_rows},
        {"millrace::rms_norm_weight_gradient", &ShardingRules::sum_of_rows},
        {"aten::mm", &ShardingRules::multiply},
        {"aten::addmm", &ShardingRules::multiply},
        {"aten::bmm", &ShardingRules::multiply_batches},
        {"aten::baddbmm", &ShardingRules::multiply_batches}};
    result_.arguments[argument_] = sharding_;
    if (is_reshape(node_.op)) {
      reshape();
    } else if (is_fused_attention(node_.op) || is_fused_attention_backward(node_.op)) {
      flash_attention();
    } else if (const std::optional<std::size_t> dim = softmax_dim_argument(node_.op)) {
      require_of_rule(dim_at(*dim, rank()) != sharding_.dim);
      shard_all();
    } else if (is_elementwise(node_.op)) {
      shard_all();
    } else {
      (this->*rules.at(node_.op))();
    }
    return std::move(result_);
  }

 private:
  GraphValue operand() const { return values_in(node_.arguments[argument_]).at(0); }
  GraphValue output() const { return node_.outputs.at(0); }
  std::size_t rank() const { return shapes_[0].at(operand()).size(); }

  // The dimension that an argument names, counted like Sharding::dim.
  int64_t dim_at(std::size_t argument, std::size_t rank) const {
    return static_cast<int64_t>(wrap_dim(constant_of(node_.arguments.at(argument)), rank)) -
           static_cast<int64_t>(rank);
  }

  int64_t size_in(std::size_t set, GraphValue value, int64_t dim) const {
    const ValueShape& shape = shapes_.at(set).at(value);
    return shape[wrap_dim(dim, shape.size())];
  }
  bool is_fixed(GraphValue value, int64_t dim) const {
    return size_in(0, value, dim) == size_in(1, value, dim);
  }
  int64_t fixed_size(GraphValue value, int64_t dim) const {
    require_of_rule(is_fixed(value, dim));
    return size_in(0, value, dim);
  }
  // What each rank has of so many positions of the sharded dimension.
  int64_t share_of(int64_t count) const {
    require_of_rule(count >= 0 && count % (sharding_.chunk * parts_) == 0);
    return count / parts_;
  }

  void set_outputs(Sharding sharding) { std::ranges::fill(result_.outputs, sharding); }
  void shard_all() {
    std::ranges::fill(result_.arguments, sharding_);
    set_outputs(sharding_);
  }

  // Of a node whose second argument is the result's shape: changes the entry of one dimension.
  void set_size(int64_t dim, int64_t size) {
    GraphList sizes;
    for (const GraphArgument& item : list_at(node_, 1)) {
      const auto* several = item.as<Dimensions>();
      if (several == nullptr || several->product) {
        sizes.push_back(item);
        continue;
      }
      const auto [begin, end] = covered_dims(*several, shapes_[0].at(several->of).size());
      for (std::size_t d = begin; d < end; ++d) {
        sizes.emplace_back(size_of(several->of, static_cast<uint8_t>(d)));
      }
    }
    sizes[wrap_dim(dim, sizes.size())] = size;
    const auto is_open = [](const GraphArgument& item) {
      return item.as<c10::IValue>() != nullptr && constant_of(item) == -1;
    };
    require_of_rule(!is_reshape(node_.op) || std::ranges::count_if(sizes, is_open) <= 1);
    result_.node.arguments[1] = std::move(sizes);
  }

  void reshape() {
    const auto in_set = [this](const ValueShapes& shapes) {
      return reshaped_sharding(sharding_, shapes.at(operand()), shapes.at(output()), parts_);
    };
    const Sharding to = in_set(shapes_[0]);
    require_of_rule(to == in_set(shapes_[1]));
    result_.node.op = "aten::reshape";  // a shard may have other strides than the whole
    set_size(to.dim, is_fixed(output(), to.dim) ? fixed_size(output(), to.dim) / parts_ : -1);
    set_outputs(to);
  }

  void expand() {
    set_size(sharding_.dim, -1);
    set_outputs(sharding_);
  }

  void permute() {
    const std::vector<std::size_t> order = permutation_of(node_, rank());
    const auto found = std::ranges::find(order, wrap_dim(sharding_.dim, rank()));
    require_of_rule(found != order.end());
    set_outputs({found - order.end(), sharding_.chunk});
  }

  Sharding with_dim(std::size_t argument) const {
    const bool behind = dim_at(argument, rank() + 1) >= sharding_.dim;
    return {sharding_.dim - (behind ? 1 : 0), sharding_.chunk};
  }
  void add_dim() { set_outputs(with_dim(1)); }

  void remove_dim() {
    const int64_t dim = dim_at(1, rank());
    require_of_rule(dim != sharding_.dim);
    set_outputs({sharding_.dim + (dim > sharding_.dim ? 1 : 0), sharding_.chunk});
  }

  void select_backward() {
    const Sharding to = with_dim(2);
    set_size(to.dim, share_of(fixed_size(output(), to.dim)));
    set_outputs(to);
  }

  // Adapts the arguments dim, start, end and step, which begin at `first` and select `piece`.
  void select_range(std::size_t first, GraphValue piece) {
    if (dim_at(first, rank()) == sharding_.dim) {
      require_of_rule(constant_of(node_.arguments.at(first + 3)) == 1);
      const GraphArgument& start = node_.arguments[first + 1];
      const int64_t begin = share_of(is_none(start) ? 0 : constant_of(start));
      result_.node.arguments[first + 1] = begin;
      result_.node.arguments[first + 2] = begin + share_of(fixed_size(piece, sharding_.dim));
    }
    set_outputs(sharding_);
  }
  void slice() { select_range(1, output()); }
  void slice_backward() {
    select_range(2, operand());
    set_size(sharding_.dim, share_of(fixed_size(output(), sharding_.dim)));
  }

  void split() {
    if (dim_at(2, rank()) == sharding_.dim && node_.op == "aten::split.Tensor") {
      result_.node.arguments[1] = share_of(constant_of(node_.arguments[1]));
    } else if (dim_at(2, rank()) == sharding_.dim) {
      GraphList sizes;
      for (const GraphArgument& size : list_at(node_, 1)) {
        sizes.emplace_back(share_of(constant_of(size)));
      }
      result_.node.arguments[1] = std::move(sizes);
    }
    set_outputs(sharding_);
  }

  void concatenate() {
    if (dim_at(1, rank()) == sharding_.dim) {
      for (const GraphValue piece : values_in(node_.arguments[0])) {
        share_of(fixed_size(piece, sharding_.dim));
      }
    }
    set_outputs(sharding_);
  }

  void reduce() {
    const std::vector<bool> reduced = reduced_dims(node_, rank());
    const auto own = reduced.begin() + static_cast<std::ptrdiff_t>(wrap_dim(sharding_.dim, rank()));
    if (*own) {
      require_of_rule(node_.op == "aten::sum.dim_IntList");
      result_.is_partial = true;
      return;
    }
    const bool keeps_dims = constant_of(node_.arguments.at(2)) != 0;
    set_outputs(
        {sharding_.dim + (keeps_dims ? 0 : std::count(own, reduced.end(), true)), sharding_.chunk});
  }

  void multiply() {
    require_of_rule(rank() <= 2);
    const bool adds = node_.op == "aten::addmm";
    const std::size_t left = adds ? 1 : 0;
    if (argument_ < left) {  // the factor that has the bias's dimension follows it
      result_.arguments[sharding_.dim == -1 ? left + 1 : left] = sharding_;
    } else if (sharding_.dim == (argument_ == left ? -1 : -2)) {
      result_.arguments[left] = Sharding{-1, sharding_.chunk};
      result_.arguments[left + 1] = Sharding{-2, sharding_.chunk};
      result_.is_partial = true;
      if (adds && part_ > 0) {
        result_.node.arguments[3] = 0;  // beta: only the first rank adds the bias
      }
      return;
    }
    if (adds) {
      result_.arguments[0] = sharding_;
    }
    set_outputs(sharding_);
  }

  void multiply_batches() {
    require_of_rule(sharding_.dim == -3);
    shard_all();
  }

  void within_rows() {
    require_of_rule(sharding_.dim != -1);
    shard_all();
  }

  void sum_of_rows() {
    within_rows();
    result_.outputs = {Placement()};
    result_.is_partial = true;
  }

  // Tensors are [batch, heads, positions, width]; several query heads may share one key head.
  Sharding by_heads(std::size_t argument) const {
    const int64_t heads = fixed_size(value_at(node_, argument), -3);
    require_of_rule(heads % parts_ == 0);
    return {-3, heads / parts_};
  }

  void attention() {
    using enum AttentionCall::Argument;
    require_of_rule(equals_integer(node_.arguments.at(kParts), 1));
    result_.node.arguments[kPart] = part_;
    result_.node.arguments[kParts] = parts_;
    const Sharding query = by_heads(kQuery);
    if (const int64_t heads = fixed_size(value_at(node_, kKey), -3); heads % parts_ != 0) {
      result_.key_repeats = query.chunk * parts_ / heads;
    }
    const Sharding key = result_.key_repeats > 1 ? query : by_heads(kKey);
    const Sharding log_sum{-2, query.chunk};
    result_.arguments = {query, key, key, query};
    result_.arguments.resize(node_.arguments.size());
    result_.outputs = {query, log_sum};
    if (node_.op == "millrace::attention_backward") {
      result_.arguments[kGradient] = result_.arguments[kOutput] = query;
      result_.arguments[kLogSums] = log_sum;
      result_.outputs = {query, key, key, query};
    }
  }

  void flash_attention() {
    const bool backward = is_fused_attention_backward(node_.op);
    const Sharding query = by_heads(backward ? 1 : 0);
    const Sharding key = by_heads(backward ? 2 : 1);
    const Sharding log_sum{-2, query.chunk};
    if (backward) {
      result_.arguments = {query, query, key, key, query, log_sum, {}, {}, query, {}};
      result_.outputs = {query, key, key};
    } else {
      result_.arguments = {query, key, key, {}, {}, query, {}};
      result_.outputs = {query, log_sum};
    }
    require_of_rule(result_.arguments.size() == node_.arguments.size() &&
                    result_.outputs.size() == node_.outputs.size());
  }

  const GraphNode& node_;
  std::size_t argument_;
  Sharding sharding_;
  const ShapePair& shapes_;
  int part_;
  int parts_;
  ShardedNode result_;
};

}  // namespace

std::optional<ShardedNode> shard_node(const GraphNode& node, std::size_t argument,
                                      Sharding sharding, const ShapePair& shapes, int part,
                                      int parts) {
  const auto has_shapes = [&shapes](GraphValue value) {
    return !value.defined() || (shapes[0].contains(value) && shapes[1].contains(value));
  };
  if (node.outputs.empty() || !std::ranges::all_of(node.outputs, has_shapes)) {
    return std::nullopt;
  }
  try {
    return ShardingRules(node, argument, sharding, shapes, part, parts).apply();
  } catch (const std::out_of_range&) {
    return std::nullopt;
  }
}

}  // namespace millrace::internal
