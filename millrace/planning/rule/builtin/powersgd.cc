// PowerSGD: the gradient of each weight matrix is all-reduced as two thin factors, found by one
// step of power iteration from the previous update's Q. What they miss is added to the next
// gradient. On replica i:
//
//   M_i = error_i + gradient sum_i / samples
//   P = orthonormalized sum of M_i Q;  Q_i = M_i^T P;  error_i = M_i - P Q_i^T
//   Q = sum of Q_i;  the optimizer's gradient is P Q^T
//
// Vectors and small matrices are sent whole, in the all-reduce of P.
//
// Source: Vogels et al., "PowerSGD: Practical Low-Rank Gradient Compression for Distributed
// Optimization", NeurIPS 2019, algorithms 1 and 2. The size threshold, the dense warm-up and the
// use of the run's optimizer follow PyTorch's DDP hook. Ours: Q is normalized, which keeps P within
// the range of a 16-bit codec, and a column of Q that has become zero is drawn again.
#include <algorithm>
#include <cstddef>

#include "millrace/planning/rule/arithmetic.h"
#include "millrace/planning/rule/host_copy.h"
#include "millrace/planning/rule/internal/low_rank.h"
#include "millrace/planning/rule/rule.h"

namespace millrace::builtin_rules {
namespace {

class PowerSgd final : public Rule {
 public:
  PowerSgd(int64_t rank, int64_t warmup, const RuleConfig& config) : warmup_(warmup) {
    // Keys count all matrices. Tensor shards may differ in which ones they compress, and must draw
    // the same Q for a replicated one.
    uint64_t number = 0;
    for (const WeightMatrix& matrix : config.matrices) {
      const RandomKey key = RandomKey(config.seed).with("powersgd").with(number++);
      // Only if the factors are less than half of the matrix. The first test prevents an overflow.
      if (rank < matrix.rows && 2 * rank * (matrix.rows + matrix.columns) < matrix.size()) {
        compressed_.push_back({matrix, rank, p_size_, q_size_});
        keys_.push_back(key);
        p_size_ += rank * matrix.rows;
        q_size_ += rank * matrix.columns;
      }
    }
  }

  Task begin(Port& port) override {
    open(port);
    co_return;
  }

  Task step(Port& port) override {
    const double samples = port.update().samples;
    if (samples == 0) {
      copy(port, port.weights(), port.current());
    } else if (num_updates_++ < warmup_ || compressed_.empty()) {
      co_await port.all_reduce(port.gradient());
      port.apply(port.gradient(), samples);
    } else {
      Vector& gradient = host_gradient_.read(port, port.gradient());
      add_scaled(port, *error_, 1 / samples, gradient);
      pack_p(port);
      co_await port.all_reduce(*p_);
      pack_q(port);
      co_await port.all_reduce(*q_);
      decompress(port, gradient);
      host_gradient_.write_back();
      port.apply(port.gradient(), 1);
    }
  }

  void keep(Port& port, RuleMemory& memory) override {
    open(port);
    if (!compressed_.empty()) {
      memory.vector("error", error_, port.num_elements(), port);
      memory.vector("q", q_, q_size_, port);
    }
    memory.number("updates", num_updates_);
  }

 private:
  // Elements that are sent whole, and where they are in p_.
  struct DenseRange {
    Range range;
    int64_t packed_offset = 0;
  };

  void open(Port& port) {
    if (error_ != nullptr || compressed_.empty()) {
      return;
    }
    int64_t packed = p_size_;
    int64_t begin = 0;
    const auto add_dense_until = [&](int64_t end) {
      MILLRACE_CHECK(begin <= end, "weight matrices overlap or exceed the stage's buffer");
      dense_.push_back({{begin, end}, packed});
      packed += end - begin;
    };
    for (const internal::LowRankLayout& layout : compressed_) {
      add_dense_until(layout.matrix.offset);
      begin = layout.matrix.offset + layout.matrix.size();
    }
    add_dense_until(port.num_elements());
    error_ = &make_host_vector(port, port.num_elements());
    p_ = &make_host_vector(port, packed);
    q_ = &make_host_vector(port, q_size_);
  }

  // to[to_offset...] = from[range]; from[range] = 0
  static void move_range(Vector& to, int64_t to_offset, Vector& from, Range range) {
    visit(from, [&](auto values) {
      using T = typename decltype(values)::element_type;
      T* const source = values.data() + range.begin;
      std::copy_n(source, range.size(), static_cast<T*>(to.data) + to_offset);
      std::fill_n(source, range.size(), T{0});
    });
  }

  // A product with a factor counts as one pass over the matrix per column of the factor.
  static void charge_products(Port& port, const internal::LowRankLayout& layout, int64_t count) {
    port.charge(count * layout.rank * layout.matrix.size());
  }

  void pack_p(Port& port) {
    for (std::size_t i = 0; i < compressed_.size(); ++i) {
      internal::normalize_q(compressed_[i], *q_, keys_[i]);
      internal::compute_p(compressed_[i], *p_, *error_, *q_);
      charge_products(port, compressed_[i], 1);
    }
    for (const DenseRange& dense : dense_) {
      move_range(*p_, dense.packed_offset, *error_, dense.range);
    }
  }

  void pack_q(Port& port) {
    for (const internal::LowRankLayout& layout : compressed_) {
      internal::orthonormalize_p(layout, *p_);
      internal::compute_q(layout, *q_, *error_, *p_);
      internal::add_low_rank(layout, *error_, -1, *p_, *q_);
      charge_products(port, layout, 2);
    }
  }

  void decompress(Port& port, Vector& gradient) {
    fill(port, gradient, 0);
    for (const internal::LowRankLayout& layout : compressed_) {
      internal::add_low_rank(layout, gradient, 1, *p_, *q_);
      charge_products(port, layout, 1);
    }
    for (const auto& [range, offset] : dense_) {
      move_range(gradient, range.begin, *p_, {offset, offset + range.size()});
    }
  }

  const int64_t warmup_;
  std::vector<internal::LowRankLayout> compressed_;
  std::vector<RandomKey> keys_;  // of each of those
  std::vector<DenseRange> dense_;
  int64_t p_size_ = 0;
  int64_t q_size_ = 0;
  Vector* error_ = nullptr;  // holds M_i during an update
  Vector* p_ = nullptr;      // all P, then the dense elements
  Vector* q_ = nullptr;
  HostCopy host_gradient_;
  int64_t num_updates_ = 0;
};

}  // namespace

std::unique_ptr<Rule> powersgd(const RuleConfig& config) {
  check_rule_config(config);
  const int64_t rank = config.options.integer("rank");
  if (rank < 1) {
    refuse_option(config, "rank", "a matrix rank of at least 1");
  }
  const int64_t warmup = config.options.integer("warmup");
  if (warmup < 0) {
    refuse_option(config, "warmup", "0 or more updates");
  }
  return std::make_unique<PowerSgd>(rank, warmup, config);
}

}  // namespace millrace::builtin_rules
