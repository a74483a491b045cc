// Starts one child of the launcher with its environment and pipes: a local process, the ssh client
// of a remote one, or mpirun for all of them.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "millrace/core/world_place.h"
#include "millrace/launch/child.h"
#include "millrace/launch/first_cause.h"
#include "millrace/launch/job_board.h"
#include "millrace/launch/launch.h"

namespace millrace {

struct LaunchedChild {
  ProcessEnd end;
  Descriptor commands;  // over ssh: names of signals for the remote side
  std::vector<LineForwarder> lines;
  // On the heap, because `lines` write to it and the child is moved.
  std::unique_ptr<RemoteReport> report = std::make_unique<RemoteReport>();

  bool running() const { return end.how == ProcessEnd::How::kRunning; }
};

// 16 hexadecimal digits, so that a process of another job is never taken for one of this.
std::string random_launch_id();

// Each attempt has its own, with a new job ID and secret. `plan` and `board` must outlive the
// children.
class ProcessStarter {
 public:
  ProcessStarter(const LaunchPlan& plan, const LaunchAttempt& attempt, JobBoard& board);

  // Both throw what start_child() and find_in_path() throw.
  LaunchedChild start(int process) const;
  LaunchedChild start_mpirun() const;

 private:
  std::vector<std::string> variables_of(int process) const;

  const LaunchPlan& plan_;
  JobBoard& board_;
  std::string secret_;
  std::vector<HostPlace> places_;              // empty: all are local
  std::vector<std::string> job_variables_;     // the launcher's own, equal in all processes
  std::vector<std::string> remote_variables_;  // the user's, for other hosts
};

}  // namespace millrace
