#include "millrace/runtime/stage/failure.h"

#include <c10/util/Exception.h>

#include <new>

namespace millrace {

Error error_of(const std::exception_ptr& exception) {
  try {
    std::rethrow_exception(exception);
  } catch (const Error& error) {
    return error;
  } catch (const std::bad_alloc&) {
    return {ErrorCode::kOutOfMemory, "out of memory; use a smaller batch or more microbatches"};
  } catch (const c10::OutOfMemoryError& device) {
    return {ErrorCode::kOutOfMemory,
            device.msg() + "; use more stages, ZeRO, or more microbatches"};
  } catch (const std::exception& other) {
    return {ErrorCode::kInternal, other.what()};
  } catch (...) {
    return {ErrorCode::kInternal, "an exception of unknown type"};
  }
}

void FailureLog::add(int64_t step, const Error& error) {
  {
    const std::lock_guard lock(mutex_);
    if (!first_ || step < first_->step) {
      first_ = Entry{step, error};
    }
  }
  if (on_failure_) {
    on_failure_();
  }
}

std::optional<FailureLog::Entry> FailureLog::first() const {
  const std::lock_guard lock(mutex_);
  return first_;
}

void log_current_exception(FailureLog* log, int64_t step, int rank, const Action& action) {
  Error error = error_of(std::current_exception());
  if (log == nullptr || error.code() == ErrorCode::kPeerLost ||
      error.code() == ErrorCode::kTimeout) {
    throw;
  }
  log->add(step, error.at_rank(rank).at_action(to_string(action)));
}

}  // namespace millrace
