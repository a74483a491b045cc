#include "millrace/hosts/supervisor/worker.h"

#include <ATen/ops/from_blob.h>
#include <fmt/format.h>
#include <torch/version.h>
#include <unistd.h>

#include <csignal>
#include <cstdlib>
#include <exception>
#include <memory>

#include "millrace/base/cuda.h"
#include "millrace/base/text.h"
#include "millrace/comm/frame.h"
#include "millrace/comm/launch/host_scripts.h"
#include "millrace/comm/launch/plan_workers.h"
#include "millrace/comm/launch/signals.h"
#include "millrace/core/report/output.h"
#include "millrace/hosts/remote/serve.h"
#include "millrace/hosts/remote/weight_cache.h"
#include "millrace/hosts/supervisor/standby.h"
#include "millrace/runtime/train/membership.h"

namespace millrace {
namespace {

// Raise it whenever the messages of the standby, or remote/commands.h, change.
constexpr int kWorkerProtocol = 2;

// Returns an address at which this host reaches the supervisor: the one that the launcher named, or
// the one from which ssh has connected. The supervisor listens already, so one attempt tells.
std::string reachable_address(const WorldPlace& place) {
  constexpr double kAttemptS = 8;
  std::vector<std::string> addresses = {place.store_host};
  if (const char* ssh = std::getenv("SSH_CONNECTION"); ssh != nullptr && *ssh != '\0') {
    addresses.push_back(split(ssh, ' ').front());
  }
  std::vector<std::string> failures;
  for (const std::string& address : addresses) {
    std::string problem;
    if (TcpSocket::connect(address, place.store_port, kAttemptS, problem).is_open()) {
      return address;
    }
    failures.push_back(fmt::format("{} ({})", address, problem));
  }
  throw Error(ErrorCode::kTimeout, no_route_message(place.store_port, failures));
}

// A worker that is computing, or waiting for another, may not notice that the script has ended.
void end_with_supervisor(const std::optional<Error>& failure) {
  if (failure) {
    print_launcher_line(failure->message());
    ::_exit(exit_status_of(*failure));
  }
  constexpr unsigned kGraceS = 3;
  std::signal(SIGALRM, [](int) { ::_exit(0); });
  ::alarm(kGraceS);
}

void stand_by_and_serve(WorldPlace place, const std::vector<std::string>& devices) {
  const bool has_own_launcher = place.started_by == "millrace";
  if (has_own_launcher && !is_loopback(place.store_host)) {
    place.store_host = reachable_address(place);
  }
  if (has_own_launcher) {
    Membership(place).at(JobPhase::kJoining);  // so that a start timeout names only the others
  }
  StandbyClient standby(place);
  // Launchers and schedulers signal every process. The script decides what follows, and needs its
  // workers to save a checkpoint. A worker that was started by hand can be ended by hand.
  if (!place.started_by.empty()) {
    for (const int signal : kStopSignals) {
      std::signal(signal, SIG_IGN);
    }
  }
  const std::optional<WorkerStart> start = standby.await_script();
  if (!start) {
    if (!has_own_launcher) {
      print_launcher_line(
          fmt::format("the script ended without using this worker (process {})", place.process));
    }
    return;
  }
  standby.watch_supervisor(end_with_supervisor);
  serve_script(start->place, devices, start->is_newcomer);
}

}  // namespace

OwnWorker own_worker() {
  return {fmt::format("Millrace {}, protocol {}, {}, PyTorch {}.{}", MILLRACE_VERSION,
                      kWorkerProtocol, frame_layout(), TORCH_VERSION_MAJOR, TORCH_VERSION_MINOR),
          [](std::string_view bytes) {
            return remote::checksum_of(
                at::from_blob(const_cast<char*>(bytes.data()), {std::ssize(bytes)}, at::kByte));
          },
          [](int port) {
            const auto listener = std::make_shared<TcpSocket>(TcpSocket::listen("", port));
            return TrialPort{listener, listener->local_port()};
          }};
}

int print_worker_identity(bool with_cuda) {
  std::string facts = host_fact("worker", own_worker().identity);
  if (with_cuda && !cuda_driver().gpus.empty()) {
    facts += host_fact("cuda", cuda_driver().version);
  }
  Output output(false);
  output.answer(facts);
  output.warning(facts);  // a remote shell may discard one output
  return 0;
}

int run_worker(const std::vector<std::string>& devices) {
  const WorldPlace place = find_worker_world(std::nullopt, std::getenv);
  if (place.process == 0) {
    throw Error(ErrorCode::kInvalidArgument, "workers are started by `millrace run`");
  }
  try {
    stand_by_and_serve(place, devices);
    return 0;
  } catch (const std::exception& exception) {
    const Error error = as_error(exception);
    if (Membership(place).fail(error)) {
      return exit_status_of(error);
    }
    throw;
  }
}

}  // namespace millrace
