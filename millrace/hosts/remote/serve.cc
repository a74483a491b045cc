#include "millrace/hosts/remote/serve.h"

#include "millrace/base/heap.h"
#include "millrace/hosts/remote/executor.h"
#include "millrace/model/intra_op.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace {
namespace {

// The script decides when a wait has lasted too long, and its failure ends the workers' waits. They
// cannot decide that themselves, because a silent script may only be paused. They still follow
// progress, in order to report theirs to the script.
constexpr Timeout kWorkerTimeout(365.0 * 24 * 3600, /*follows=*/true);

void obey_until_dismissed(remote::Job& job, remote::Executor& executor) {
  constexpr double kIdleS = 3600;
  while (!executor.is_dismissed()) {
    if (std::optional<std::string> message = job.receive(0, kIdleS)) {
      if (const std::optional<std::string> reply = executor.obey(*message)) {
        job.send(0, *reply);
      }
      // Returns the memory of the messages with the weights. They were in the receiving thread's
      // heap, which shrinks only when one of its blocks is freed.
      if (executor.has_loaded()) {
        const TransientMemory transient;
        message.reset();
      }
    }
  }
}

}  // namespace

void serve_script(const WorldPlace& place, const std::vector<std::string>& devices,
                  bool is_newcomer) {
  remote::Job job(place, devices, kWorkerTimeout, remote::Measurement::kAll, is_newcomer);
  set_intra_op_threads(job.threads());
  remote::Executor executor(job, default_cache_dir());
  while (!executor.is_dismissed()) {
    try {
      obey_until_dismissed(job, executor);
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kPeerLost && error.code() != ErrorCode::kTimeout) {
        job.abort(error);
        throw;
      }
      executor.forget_programs();
      try {
        job.regroup();
      } catch (const Error& failure) {
        if (failure.code() != ErrorCode::kPeerLost) {
          throw;
        }
        return;  // the script has ended
      }
    }
  }
  executor.forget_programs();
  job.leave();
}

}  // namespace millrace
