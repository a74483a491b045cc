#include "millrace/runtime/call/call_trace.h"

#include "millrace/runtime/call/internal/rank_pass.h"

namespace millrace {

Trace last_phase_trace(const Call& call) {
  Trace trace;
  for (const auto& [rank, pass] : call.ranks) {
    trace.ranks.push_back(pass->trace());
  }
  return trace;
}

}  // namespace millrace
