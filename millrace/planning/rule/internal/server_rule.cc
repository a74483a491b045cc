#include "millrace/planning/rule/internal/server_rule.h"

#include "millrace/planning/rule/arithmetic.h"

namespace millrace {

Task ServerRule::begin(Port& port) {
  if (reply_ == nullptr) {
    reply_ = &port.make_vector(port.num_elements());
  }
  co_return;
}

Task ServerRule::finish(Port& port) {
  request(port, 0, nullptr);
  co_return;
}

Task ServerRule::settle(Port& port, Vector& result) {
  if (port.member() == 0) {
    copy(port, result, shared_ != nullptr ? *shared_ : port.weights());
  } else {
    fill(port, result, 0);
  }
  co_await port.all_reduce(result);
}

void ServerRule::request(Port& port, int what, const Vector* vector) const {
  const Numbers numbers{static_cast<double>(what)};
  port.send(Port::kServer, kRequest, vector, numbers);
}

void ServerRule::give_request(Port& port, int what, Vector& vector, double number) const {
  const Numbers numbers{static_cast<double>(what), number};
  port.give(Port::kServer, kRequest, vector, numbers);
}

void ServerRule::open(Port& port) {
  const std::lock_guard lock(shared_mutex_);
  const bool starts = shared_ == nullptr;  // else it goes on, here or from what was kept
  if (starts) {
    shared_ = &port.make_vector(port.num_elements());
  }
  if (incoming_ == nullptr) {
    incoming_ = &port.make_vector(port.num_elements());
  }
  if (starts) {
    copy(port, *shared_, port.weights());
  }
}

void ServerRule::keep(Port& port, RuleMemory& memory) {
  if (port.member() == 0) {
    const std::lock_guard lock(shared_mutex_);
    memory.vector("server", shared_, port.num_elements(), port);
  }
}

}  // namespace millrace
