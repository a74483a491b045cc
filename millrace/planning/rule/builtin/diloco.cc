// DiLoCo: replicas take `tau` local steps with the run's optimizer. An outer optimizer, SGD with
// Nesterov momentum, then treats their mean displacement as a gradient of the shared weights x:
//
//   d = mean over replicas of (x - w);  m = outer_momentum m + d
//   x = x - outer_lr (d + outer_momentum m);  w = x
//
// Each replica keeps its inner optimizer's state, and a copy of x and m.
//
// Source: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models",
// arXiv:2311.08105, algorithm 1. Our choices: the mean is weighted by the samples of the round. A
// round continues across segments, so evaluations and checkpoints do not change the result. Within
// a round they use the mean of the replicas' weights.
#include <cmath>

#include "millrace/planning/rule/arithmetic.h"
#include "millrace/planning/rule/internal/local_step.h"
#include "millrace/planning/rule/rule.h"

namespace millrace::builtin_rules {
namespace {

class Diloco final : public Rule {
 public:
  Diloco(int64_t tau, double outer_lr, double outer_momentum)
      : tau_(tau), outer_lr_(outer_lr), outer_momentum_(outer_momentum) {}

  Task begin(Port& port) override {
    if (shared_ == nullptr) {
      shared_ = &port.make_vector(port.num_elements());
      copy(port, *shared_, port.weights());
    }
    if (velocity_ == nullptr) {
      velocity_ = &port.make_vector(port.num_elements());
    }
    co_return;
  }

  Task step(Port& port) override {
    internal::take_local_step(port);
    const Update& update = port.update();
    own_samples_ += update.own_samples;
    samples_ += update.samples;
    if (update.samples > 0 && ++num_updates_ == tau_) {
      co_await outer_step(port);
    }
  }

  Task settle(Port& port, Vector& result) override {
    if (num_updates_ == 0) {
      copy(port, result, port.weights());
    } else {
      copy_scaled(port, result, own_samples_ / samples_, port.weights());
      co_await port.all_reduce(result);
    }
  }

  void keep(Port& port, RuleMemory& memory) override {
    memory.vector("shared weights", shared_, port.num_elements(), port);
    memory.vector("outer velocity", velocity_, port.num_elements(), port);
    memory.number("own samples", own_samples_);
    memory.number("samples", samples_);
    memory.number("updates", num_updates_);
  }

 private:
  // The outer gradient is formed in the buffer of the weights, which are replaced afterwards.
  Task outer_step(Port& port) {
    Vector& gradient = port.weights();
    subtract(port, gradient, *shared_);
    scale(port, gradient, -own_samples_ / samples_);
    co_await port.all_reduce(gradient);
    mix(port, *velocity_, outer_momentum_, 1, gradient);
    add_scaled(port, gradient, outer_momentum_, *velocity_);
    add_scaled(port, *shared_, -outer_lr_, gradient);
    copy(port, port.weights(), *shared_);
    own_samples_ = 0;
    samples_ = 0;
    num_updates_ = 0;
  }

  const int64_t tau_;
  const double outer_lr_;
  const double outer_momentum_;
  Vector* shared_ = nullptr;
  Vector* velocity_ = nullptr;
  // Of the current round.
  double own_samples_ = 0;
  double samples_ = 0;
  int64_t num_updates_ = 0;
};

}  // namespace

std::unique_ptr<Rule> diloco(const RuleConfig& config) {
  check_rule_config(config);
  const int64_t tau = config.options.integer("tau");
  if (tau < 1) {
    refuse_option(config, "tau", "a number of updates of at least 1");
  }
  const double outer_lr = config.options.number("outer_lr");
  if (!(outer_lr > 0 && std::isfinite(outer_lr))) {
    refuse_option(config, "outer_lr", "a learning rate above 0");
  }
  const double outer_momentum = config.options.number("outer_momentum");
  if (!(outer_momentum >= 0 && outer_momentum < 1)) {
    refuse_option(config, "outer_momentum", "a momentum of at least 0 and below 1");
  }
  return std::make_unique<Diloco>(tau, outer_lr, outer_momentum);
}

}  // namespace millrace::builtin_rules
