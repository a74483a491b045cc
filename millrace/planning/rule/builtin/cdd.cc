// BSP on summed velocities: each replica's optimizer turns its own gradient into a delta, -lr x its
// velocity under SGD. The deltas are all-reduced, and all replicas add their mean. With an
// optimizer that is linear in the gradient, this equals `bsp` up to rounding.
//
// Source: Theano-MPI: a Theano-based Distributed Training Framework, arXiv:1605.08325, and sync
// type `cdd` in its code. That code descends at the start of the next iteration, before the forward
// pass, so its gradients are taken at the same weights as ours. But it loses the last update and
// uses the next iteration's learning rate; here the descent ends the update that it belongs to. A
// replica divides by an equal share of the samples, so that unequal batches are weighted correctly.
#include "millrace/planning/rule/arithmetic.h"
#include "millrace/planning/rule/rule.h"

namespace millrace::builtin_rules {
namespace {

class Cdd final : public Rule {
 public:
  Task begin(Port& port) override {
    if (delta_ == nullptr) {
      delta_ = &port.make_vector(port.num_elements());
    }
    co_return;
  }

  Task step(Port& port) override {
    copy(port, port.weights(), port.current());
    if (port.update().samples > 0) {
      port.apply_to(*delta_, port.gradient(), port.update().samples / port.num_members());
      co_await port.all_reduce(*delta_);
      add_scaled(port, port.weights(), 1.0 / port.num_members(), *delta_);
    }
  }

 private:
  Vector* delta_ = nullptr;
};

}  // namespace

std::unique_ptr<Rule> cdd(const RuleConfig& config) {
  check_rule_config(config);
  return std::make_unique<Cdd>();
}

}  // namespace millrace::builtin_rules
