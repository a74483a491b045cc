#include "millrace/runtime/team.h"

#include <c10/util/Exception.h>

#include <mutex>
#include <new>
#include <optional>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/model/intra_op.h"

namespace millrace {
namespace {

Error as_error(const std::exception_ptr& exception, int rank) {
  try {
    std::rethrow_exception(exception);
  } catch (const Error& error) {
    Error copy = error;
    return copy.rank() ? copy : copy.at_rank(rank);
  } catch (const std::bad_alloc&) {
    return Error(ErrorCode::kOutOfMemory, "out of memory; use a smaller batch or more microbatches")
        .at_rank(rank);
  } catch (const c10::OutOfMemoryError& device) {
    return Error(ErrorCode::kOutOfMemory,
                 device.msg() + "; use more stages, ZeRO, or more microbatches")
        .at_rank(rank);
  } catch (const std::exception& other) {
    return Error(ErrorCode::kInternal, other.what()).at_rank(rank);
  }
}

}  // namespace

void Team::set_threads(int threads, std::map<int, std::vector<int>> cpus_of_ranks) {
  intra_op_threads_ = threads;
  cpus_ = std::move(cpus_of_ranks);
}

void Team::run(const std::vector<int>& ranks, const std::function<void(const Error&)>& abort,
               const std::function<void(int)>& work) {
  std::mutex mutex;
  std::optional<Error> first_cause;
  const auto run_rank = [&](int rank) {
    try {
      if (const auto cpus = cpus_.find(rank); cpus != cpus_.end()) {
        pin_thread(cpus->second);  // first, so that its intra-op threads inherit the mask
      }
      set_intra_op_threads(intra_op_threads_);
      work(rank);
    } catch (...) {
      const Error error = as_error(std::current_exception(), rank);
      {
        const std::lock_guard<std::mutex> lock(mutex);
        // What a rank was told of another's failure gives way to the failure itself.
        if (!first_cause ||
            (first_cause->code() == ErrorCode::kPeerLost && error.code() != ErrorCode::kPeerLost)) {
          first_cause = error;
        }
      }
      abort(error);
    }
  };
  std::map<int, int64_t> started;
  for (const int rank : ranks) {
    started[rank] = threads_[rank].start([&run_rank, rank] { run_rank(rank); });
  }
  for (const auto& [rank, number] : started) {
    threads_[rank].wait(number);
  }
  if (first_cause) {
    throw Error(*first_cause);
  }
}

void run_ranks(const std::vector<int>& ranks, const std::function<void(const Error&)>& abort,
               const std::function<void(int)>& work) {
  Team().run(ranks, abort, work);
}

}  // namespace millrace
