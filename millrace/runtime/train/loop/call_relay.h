// CallRelay: callbacks run in process 0. Meanwhile the other processes wait here, and repeat the
// calls that the callbacks make.
#pragma once

#include <functional>

#include "millrace/runtime/train/batches/shard_reader.h"
#include "millrace/runtime/train/loop/active_run.h"
#include "millrace/runtime/train/loop/caller_state.h"

namespace millrace {

class CallRelay {
 public:
  CallRelay(ActiveRun& active, RunControl& control, CallerState& caller_state)
      : active_(active), control_(control), caller_state_(caller_state) {}

  // Collective. Process 0 runs `callbacks`, and the others make the calls that it forwards.
  void run_callbacks(const std::function<void()>& callbacks);
  // The second half of that, after callbacks that ran during a segment. All processes then have
  // process 0's RunControl::overrides and RunControl::pauses.
  void finish_callbacks();
  // In process 0, before it makes that call itself. Needs RunControl::allows_calls.
  void forward(const ForwardedCall& call);
  // Collective. Runs PausingStream::proceed() as a callback; false for any other stream.
  bool proceeds(BatchStream& stream);

  // See CallerState.
  void gather_positions() { caller_state_.gather_positions(); }

 private:
  bool converts_for_rejected(ShardReader& shards);

  ActiveRun& active_;
  RunControl& control_;
  CallerState& caller_state_;
};

}  // namespace millrace
