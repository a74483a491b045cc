// Failures that a run survives. A rank whose pass fails logs the error and runs the rest of its
// action list without computing, so that no other rank waits in vain and no connection closes.
#pragma once

#include <cstdint>
#include <exception>
#include <functional>
#include <mutex>
#include <optional>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/core/action.h"

namespace millrace {

// Any exception as an Error.
Error error_of(const std::exception_ptr& exception);

// Thrown by all processes at the same point, with the session intact.
class RecoverableError : public Error {
 public:
  explicit RecoverableError(const std::exception_ptr& cause)
      : Error(error_of(cause)), cause_(cause) {}
  explicit RecoverableError(const Error& error)
      : RecoverableError(std::make_exception_ptr(error)) {}

  // The original exception, which may have a type of the user's.
  const std::exception_ptr& cause() const { return cause_; }

 private:
  std::exception_ptr cause_;
};

// The earliest failure of one process's ranks in a segment. Thread-safe.
class FailureLog {
 public:
  struct Entry {
    int64_t step;
    Error error;
  };

  explicit FailureLog(std::function<void()> on_failure = {}) : on_failure_(std::move(on_failure)) {}

  void add(int64_t step, const Error& error);
  std::optional<Entry> first() const;

 private:
  const std::function<void()> on_failure_;
  mutable std::mutex mutex_;
  std::optional<Entry> first_;
};

// In a catch block: adds the exception to `log`. Rethrows it if there is no log, or if it is a
// timeout or a lost peer.
void log_current_exception(FailureLog* log, int64_t step, int rank, const Action& action);

}  // namespace millrace
