// Starts one child of the launcher with its environment and pipes: a local process, the ssh client
// of a remote one, or mpirun for all of them.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/comm/launch/child.h"
#include "millrace/comm/launch/first_cause.h"
#include "millrace/comm/launch/job_board.h"
#include "millrace/comm/launch/launch.h"
#include "millrace/core/world_place.h"

namespace millrace {

struct LaunchedChild {
  ProcessEnd end;
  Descriptor commands;  // over ssh: names of signals for the remote side
  std::vector<LineForwarder> lines;
  // On the heap, because `lines` write to it and the child is moved.
  std::unique_ptr<RemoteReport> report = std::make_unique<RemoteReport>();

  bool running() const { return end.how == ProcessEnd::How::kRunning; }
  // Passes on what it has printed, without waiting.
  void forward_lines();
  // If it has just ended, kills what it started and returns its wait status, for set_end().
  std::optional<int> reap();
  void set_end(int wait_status);
  // Kills it and what it started, if it is running.
  void kill_and_reap();
};

struct ProcessRequest {
  int process = 0;
  std::string host;          // empty: this one, without ssh
  std::string remote_shell;  // with a host
  std::string folder;        // with a host: the working folder there
  std::string program;
  std::vector<std::string> argv;       // with argv[0]
  std::vector<std::string> variables;  // "NAME=value"; of two with one name, the later holds
  std::string secret;
  // It inherits the board. Otherwise it prints its row (board_line.h). Only without a host.
  bool shares_board = false;
  // Is given each line of output, and returns whether to drop it. Optional.
  std::function<bool(std::string_view)> hides_line;
};

// `board` must outlive the child. Throws what start_child() and find_in_path() throw.
LaunchedChild start_process(const ProcessRequest& request, JobBoard& board);

// The variables from which find_world() reads `place`, except for its secret, board and attempt.
std::vector<std::string> place_variables(const WorldPlace& place);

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
  const LaunchPlan& plan_;
  JobBoard& board_;
  std::string secret_;
  std::string job_id_;
  std::vector<HostPlace> places_;  // empty: all are local
  std::vector<std::string> attempt_variables_;
  std::vector<std::string> remote_variables_;  // the user's, for other hosts
};

}  // namespace millrace
