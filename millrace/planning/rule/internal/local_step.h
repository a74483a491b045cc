// The step of rules whose replicas train on their own between exchanges.
#pragma once

#include "millrace/planning/rule/arithmetic.h"
#include "millrace/planning/rule/port.h"

namespace millrace::internal {

// Fills port.weights() with the optimizer's step on this replica's own samples. A replica without
// samples keeps its weights.
inline void take_local_step(Port& port) {
  if (port.update().own_samples > 0) {
    port.apply(port.gradient(), port.update().own_samples);
  } else {
    copy(port, port.weights(), port.current());
  }
}

}  // namespace millrace::internal
