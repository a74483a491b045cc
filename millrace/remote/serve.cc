#include "millrace/remote/serve.h"

#include "millrace/model/intra_op.h"
#include "millrace/remote/executor.h"
#include "millrace/train/prepare.h"

namespace millrace {
namespace {

void obey_until_dismissed(remote::Job& job, remote::Executor& executor) {
  constexpr double kIdleS = 3600;  // heartbeats end the wait for a script that is lost
  while (!executor.is_dismissed()) {
    if (const std::optional<std::string> message = job.receive(0, kIdleS)) {
      if (const std::optional<std::string> reply = executor.obey(*message)) {
        job.send(0, *reply);
      }
    }
  }
}

}  // namespace

void serve_script(const WorldPlace& place, const std::vector<std::string>& devices) {
  remote::Job job(place, devices, {kDefaultTimeoutS, true});
  set_intra_op_threads(job.threads());
  const std::string cache = default_cache_dir();
  remote::Executor executor(job, cache.empty() ? "" : cache + "/weights");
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
