// Makes other hosts ready to start a worker. It logs in, and looks for a Millrace that matches this
// one. Failing that, it copies this machine's worker into the host's cache (launch/host_scripts).
// Hosts proceed side by side, and no call waits for one. Main thread only.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/launch/plan_workers.h"
#include "millrace/launch/worker_files.h"

namespace millrace {

// The longest time in which a launcher works or waits without a line for the user.
inline constexpr double kNoticeS = 9;

struct OwnWorker {
  std::string identity;  // equal for programs that can work together
  Sha256 sha256;
  std::map<bool, WorkerFiles> files{};  // with and without CUDA, once they are needed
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

class HostSetup;

class HostSetups {
 public:
  explicit HostSetups(OwnWorker own);
  ~HostSetups();

  // Begins with the host of a remote process, unless it is under way. If it `is_quiet`, a slow
  // login gets no line.
  void begin(const WorkerPlan& plan, const PlannedProcess& process, bool is_quiet);
  bool is_busy() const { return !setups_.empty(); }
  bool has_begun(const std::string& host) const { return setups_.contains(host); }
  // Prints the progress, and returns the hosts that are done. Call it many times a second.
  std::vector<SetUpHost> advance();

  // Sets up all remote hosts of `plan`, and completes it. `on_wait` is called regularly, and
  // `on_fault` for each host that fails. Both may throw.
  void complete(WorkerPlan& plan, const std::function<void()>& on_wait,
                const std::function<void(const SetUpHost&)>& on_fault);

 private:
  OwnWorker own_;
  std::map<std::string, std::unique_ptr<HostSetup>> setups_;
};

}  // namespace millrace
