// Swap: replicas take local steps, and every `tau` updates random pairs exchange all their weights.
// Nothing is averaged: r models are trained, and each moves between the replicas' data. Optimizer
// state stays with its replica.
//
// Source: strategy `swap` in the code of Theano-MPI (arXiv:1605.08325), which uses it for GANs.
// There rank 0 draws the pairs; here every replica derives them from the seed. Also ours: one of an
// odd number of replicas sits out, and evaluation uses replica 0's model.
#include <algorithm>
#include <cstddef>

#include "millrace/base/random.h"
#include "millrace/planning/rule/arithmetic.h"
#include "millrace/planning/rule/internal/local_step.h"
#include "millrace/planning/rule/rule.h"

namespace millrace::builtin_rules {
namespace {

class SwapPairs final : public Rule {
 public:
  SwapPairs(int64_t tau, uint64_t seed) : tau_(tau), key_(RandomKey(seed).with("swap")) {}

  Task begin(Port& port) override {
    if (received_ == nullptr) {
      received_ = &port.make_vector(port.num_elements());
    }
    co_return;
  }

  Task step(Port& port) override {
    internal::take_local_step(port);
    if (++num_updates_ % tau_ != 0) {
      co_return;
    }
    const int partner = partner_of(port);
    if (partner != port.member()) {
      port.send(partner, kModelMessage, port.weights());
      co_await port.receive(partner, kModelMessage, received_);
      copy(port, port.weights(), *received_);
    }
  }

  Task settle(Port& port, Vector& result) override {
    if (port.member() == 0) {
      copy(port, result, port.weights());
    } else {
      fill(port, result, 0);
    }
    co_await port.all_reduce(result);
  }

  void keep(Port& /*port*/, RuleMemory& memory) override { memory.number("updates", num_updates_); }

 private:
  static constexpr int kModelMessage = 0;

  // Positions 2k and 2k + 1 of a random order are a pair. Returns the member itself if it has none.
  int partner_of(const Port& port) const {
    const std::vector<int64_t> order =
        permutation(key_.with(static_cast<uint64_t>(num_updates_)), port.num_members());
    const auto position = std::ranges::find(order, int64_t{port.member()}) - order.begin();
    const std::size_t other = static_cast<std::size_t>(position) ^ 1U;
    return other < order.size() ? static_cast<int>(order[other]) : port.member();
  }

  const int64_t tau_;
  const RandomKey key_;
  Vector* received_ = nullptr;
  int64_t num_updates_ = 0;
};

}  // namespace

std::unique_ptr<Rule> swap_pairs(const RuleConfig& config) {
  check_rule_config(config);
  const int64_t tau = config.options.integer("tau");
  if (tau < 1) {
    refuse_option(config, "tau", "a number of updates of at least 1");
  }
  return std::make_unique<SwapPairs>(tau, config.seed);
}

}  // namespace millrace::builtin_rules
