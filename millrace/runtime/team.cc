#include "millrace/runtime/team.h"

#include <mutex>
#include <optional>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/model/intra_op.h"
#include "millrace/runtime/failure.h"

namespace millrace {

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
      Error error = error_of(std::current_exception());
      error.at_rank(error.rank().value_or(rank));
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
