// Makes other hosts ready to start a worker. It logs in, and looks for a Millrace that matches this
// one. Failing that, it copies this machine's worker into the host's cache (launch/host_scripts).
// A few dozen hosts proceed side by side, and no call waits for one. Main thread only.
#pragma once

#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/launch/plan_workers.h"
#include "millrace/comm/launch/worker_files.h"

namespace millrace {

// The longest time in which a launcher works or waits without a line for the user.
inline constexpr double kNoticeS = 9;

// Shows other hosts that they can reach this one. Nothing is accepted or read there.
struct TrialPort {
  std::shared_ptr<void> listener;  // a TcpSocket, which this folder may not include
  int number = 0;
};

struct OwnWorker {
  std::string identity;  // equal for programs that can work together
  Sha256 sha256;
  std::function<TrialPort(int port)> listen;  // as TcpSocket::listen(), on all interfaces
  // These are made once a host needs them, and are shared.
  std::map<WorkerVariant, WorkerFiles> files{};
  std::weak_ptr<const TrialPort> trial_port{};
};

struct SetUpHost {
  std::string host;
  std::optional<Error> fault{};              // one line, with the host and a remedy
  std::vector<std::string> copied_worker{};  // this and the next are as in PlannedProcess
  std::string ssh_client{};

  // Fills those fields of the host's processes.
  void apply_to(WorkerPlan& plan) const;
};

// What to do about a host that has no usable worker, for a message.
std::string install_remedy(const std::string& host);
// The same for its cache folder.
std::string cache_remedy(const PlannedProcess& process);

class HostSetup;

class HostSetups {
 public:
  explicit HostSetups(OwnWorker own);
  ~HostSetups();

  // Adds the remote hosts of `plan`, unless they are under way. If it `is_late`, the script runs
  // already, and a slow login gets no line.
  void begin(WorkerPlan plan, bool is_late);
  bool is_busy() const { return !setups_.empty(); }
  // Prints the progress, and returns the hosts that are done. Call it many times a second.
  std::vector<SetUpHost> advance();

  // Sets up all remote hosts of `plan`, and completes it. `on_wait` is called regularly, and
  // `on_fault` for each host that fails. Both may throw.
  void complete(WorkerPlan& plan, const std::function<void()>& on_wait,
                const std::function<void(const SetUpHost&)>& on_fault);

 private:
  void print_notice();

  OwnWorker own_;
  std::map<std::string, std::unique_ptr<HostSetup>> setups_;
  std::deque<std::string> queue_;  // their hosts, of which only the first ones proceed
  double noticed_s_ = 0;
};

}  // namespace millrace
