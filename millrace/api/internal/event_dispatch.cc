#include "millrace/api/internal/event_dispatch.h"

#include "millrace/runtime/train/loop/run_control.h"

namespace millrace::internal {

template <typename... Args>
void EventDispatch::connect(Handlers<Args...> Callback::*kind) {
  callback_.*kind = [this, kind, running = std::make_shared<bool>(false)](Args... args) {
    if (*running) {
      return;
    }
    const ScopedValue scope(*running, true);
    call([&, logs = logs_] { (*logs.*kind)(args...); });
    (own_.*kind)(args...);
    // Steps that were under way would only make a failed handler fail again.
    if (!deferred_ || !(std::is_same_v<Args, const StepEvent&> || ...)) {
      call([&, added = added_] { (*added.*kind)(args...); });
    }
  };
}

EventDispatch::EventDispatch(Callback own) : own_(std::move(own)) {
  connect(&Callback::on_note);
  connect(&Callback::on_summary);
  connect(&Callback::on_progress);
  connect(&Callback::on_start);
  connect(&Callback::on_step);
  connect(&Callback::on_first_steps);
  connect(&Callback::on_replan);
  connect(&Callback::on_eval);
  connect(&Callback::on_checkpoint);
  connect(&Callback::on_recovery);
  connect(&Callback::on_done);
  connect(&Callback::on_stall);
  connect(&Callback::on_heartbeat);
  connect(&Callback::on_detail);
  connect(&Callback::on_brief);
  connect(&Callback::on_state_taken);
  callback_.stop_requested = [this] {
    bool stops = false;
    call([&stops, added = added_] { stops = added->should_stop(); });
    return stops || deferred_ != nullptr;
  };
}

void EventDispatch::add(const Callback& callback) {
  auto all = std::make_shared<Callback>(*added_);
  all->append(callback);
  if (callback.on_detail.empty()) {
    all->on_detail.append(callback.on_note);
  }
  added_ = std::move(all);
}

void EventDispatch::rethrow_fatal() const {
  if (fatal_) {
    std::rethrow_exception(fatal_);
  }
}

void EventDispatch::call(const std::function<void()>& handler) {
  try {
    handler();
  } catch (...) {
    if (!defers_) {
      throw;
    }
    if (!deferred_ && !fatal_) {
      deferred_ = std::current_exception();
    }
  }
  if (fatal_) {
    std::rethrow_exception(std::exchange(fatal_, nullptr));
  }
}

}  // namespace millrace::internal
