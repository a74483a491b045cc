#include "millrace/runtime/stage/team.h"

#include <mutex>
#include <optional>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/model/intra_op.h"
#include "millrace/runtime/stage/failure.h"

namespace millrace {
namespace {

// Runs the work of ranks, and keeps the first cause of their failures. Thread-safe.
class RankFailures {
 public:
  explicit RankFailures(const std::function<void(const Error&)>& abort) : abort_(abort) {}

  void run(int rank, const std::function<void(int)>& work) {
    try {
      work(rank);
    } catch (...) {
      Error error = error_of(std::current_exception());
      error.at_rank(error.rank().value_or(rank));
      note(error);
      abort_(error);
    }
  }

  void throw_first() const {
    if (first_) {
      throw Error(*first_);
    }
  }

 private:
  // What a rank was told of another's failure gives way to the failure itself.
  void note(const Error& error) {
    const std::lock_guard lock(mutex_);
    if (!first_ ||
        (first_->code() == ErrorCode::kPeerLost && error.code() != ErrorCode::kPeerLost)) {
      first_ = error;
    }
  }

  const std::function<void(const Error&)>& abort_;
  std::mutex mutex_;
  std::optional<Error> first_;
};

}  // namespace

void Team::set_threads(int threads, std::map<int, std::vector<int>> cpus_of_ranks) {
  intra_op_threads_ = threads;
  cpus_ = std::move(cpus_of_ranks);
}

void Team::run(const std::vector<int>& ranks, const std::function<void(const Error&)>& abort,
               const std::function<void(int)>& work) {
  RankFailures failures(abort);
  const std::function<void(int)> run_rank = [&](int rank) {
    if (const auto cpus = cpus_.find(rank); cpus != cpus_.end()) {
      pin_thread(cpus->second);  // first, so that its intra-op threads inherit the mask
    }
    set_intra_op_threads(intra_op_threads_);
    work(rank);
  };
  std::map<int, int64_t> started;
  for (const int rank : ranks) {
    started[rank] = threads_[rank].start([&, rank] { failures.run(rank, run_rank); });
  }
  for (const auto& [rank, number] : started) {
    threads_[rank].wait(number);
  }
  failures.throw_first();
}

void run_ranks_on_own_team(const std::vector<int>& ranks,
                           const std::function<void(const Error&)>& abort,
                           const std::function<void(int)>& work) {
  RankFailures failures(abort);
  run_on_team([&](int index) { failures.run(ranks.at(index), work); });
  failures.throw_first();
}

void run_ranks(const std::vector<int>& ranks, const std::function<void(const Error&)>& abort,
               const std::function<void(int)>& work) {
  Team().run(ranks, abort, work);
}

}  // namespace millrace
