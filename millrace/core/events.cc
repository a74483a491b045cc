#include "millrace/core/events.h"

namespace millrace {

void Callback::append(const Callback& other) {
  on_note.append(other.on_note);
  on_summary.append(other.on_summary);
  on_progress.append(other.on_progress);
  on_start.append(other.on_start);
  on_step.append(other.on_step);
  on_first_steps.append(other.on_first_steps);
  on_replan.append(other.on_replan);
  on_eval.append(other.on_eval);
  on_checkpoint.append(other.on_checkpoint);
  on_recovery.append(other.on_recovery);
  on_done.append(other.on_done);
  on_stall.append(other.on_stall);
  on_heartbeat.append(other.on_heartbeat);
  on_detail.append(other.on_detail);
  on_brief.append(other.on_brief);
  on_state_taken.append(other.on_state_taken);
  if (other.stop_requested) {
    stop_requested = [first = stop_requested, second = other.stop_requested] {
      return (first && first()) || second();
    };
  }
}

}  // namespace millrace
