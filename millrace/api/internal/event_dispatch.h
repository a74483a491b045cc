// EventDispatch: passes a Trainer's events to its logs and callbacks. Handlers may be added while
// one runs. An event is dropped while another of its kind is being handled, so on_eval may
// evaluate.
#pragma once

#include <exception>
#include <functional>
#include <memory>
#include <utility>

#include "millrace/core/events.h"

namespace millrace::internal {

class EventDispatch {
 public:
  // `own`: the trainer's handlers.
  explicit EventDispatch(Callback own);
  EventDispatch(const EventDispatch&) = delete;
  EventDispatch& operator=(const EventDispatch&) = delete;

  const Callback& callback() const { return callback_; }
  const Callback& logs() const { return *logs_; }
  void set_logs(Callback logs) { logs_ = std::make_shared<Callback>(std::move(logs)); }
  void add(const Callback& callback);

  // From now on an exception of a handler is kept, and requests a stop.
  void defer_exceptions() { defers_ = true; }
  std::exception_ptr take_exception() { return std::exchange(deferred_, nullptr); }
  // A handler's call has broken the run. Whatever the handler does, this is thrown when it returns.
  void set_fatal(std::exception_ptr failure) { fatal_ = std::move(failure); }
  void rethrow_fatal() const;
  // Calls a handler under these rules.
  void call(const std::function<void()>& handler);

 private:
  template <typename... Args>
  void connect(Handlers<Args...> Callback::*kind);

  const Callback own_;
  // Shared with the event in progress, whose handler may replace them.
  std::shared_ptr<const Callback> logs_ = std::make_shared<Callback>();
  std::shared_ptr<const Callback> added_ = std::make_shared<Callback>();
  Callback callback_;
  bool defers_ = false;
  std::exception_ptr deferred_;
  std::exception_ptr fatal_;
};

}  // namespace millrace::internal
