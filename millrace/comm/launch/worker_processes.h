// Starts the workers of a script, on this machine or over ssh, and says in one line why one has
// failed. Unlike launch(), it leaves the others running then. Main thread only.
#pragma once

#include <poll.h>

#include <deque>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/launch/job_board.h"
#include "millrace/comm/launch/plan_workers.h"
#include "millrace/comm/launch/start_process.h"
#include "millrace/core/world_place.h"

namespace millrace {

// The first argument that makes `millrace` a worker. Its devices follow.
inline constexpr const char* kWorkerCommand = "internal-worker";

struct HostFault {
  int process = 0;
  Error error;                  // one line, with the host and a remedy
  bool is_consequence = false;  // it only lost a peer, or waited for one in vain
};

class WorkerProcesses {
 public:
  // Starts every process of `plan` but the first, whose place is `script`. Throws what
  // start_process() throws.
  WorkerProcesses(WorkerPlan plan, const WorldPlace& script);
  // Kills the workers that still run.
  ~WorkerProcesses();
  WorkerProcesses(const WorkerProcesses&) = delete;
  WorkerProcesses& operator=(const WorkerProcesses&) = delete;

  // Passes on the workers' output from now on. Before, it only serves to explain a fault.
  void show_output() { shows_output_ = true; }
  // For poll(): these become ready when a worker prints or ends.
  std::vector<pollfd> descriptors() const;
  // Returns the workers that have failed since the last call. Does not wait.
  std::vector<HostFault> take_faults();
  // While a worker's heartbeats are watched, the end of its ssh connection neither ends it nor is a
  // fault. NAT, a jump host or a long outage may end that connection.
  void set_watched(int process, bool is_watched);
  // Ends one worker, if its host answers. That is no fault.
  void kill(int process);
  // Gives the workers `grace_s` to end, and then kills them. Returns within a few seconds more.
  void stop(double grace_s);

 private:
  struct Started {
    LaunchedChild child;
    std::string last_line;
    bool is_reported = false;
    bool is_watched = false;
    bool has_outlived_ssh = false;
  };

  void start(int process, const WorldPlace& script);
  std::string title_of(const Started& worker) const;
  std::optional<Error> fault_of(const Started& worker) const;
  Error start_failure(const Started& worker) const;
  void wait_for_ends(double seconds);
  void kill_running();

  const WorkerPlan plan_;
  const int port_;  // at which they meet
  const double began_s_;
  JobBoard board_;
  std::deque<Started> workers_;  // never moved, because their line forwarders refer to them
  bool shows_output_ = false;
};

}  // namespace millrace
