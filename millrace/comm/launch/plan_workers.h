// Decides where the workers of a script run: those of `millrace run` and `parallelize(hosts=...)`.
// The script is process 0, on this machine.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/hosts.h"
#include "millrace/comm/launch/launch_options.h"
#include "millrace/core/world_place.h"

namespace millrace {

struct PlannedProcess {
  std::string host;  // as the user named it
  bool is_remote = false;
  int local_process = 0;
  std::vector<std::string> devices{};  // empty: the process chooses
  std::string program{};               // see Host, as for the next two
  bool may_copy = true;
  std::string cache{};
  // From launch/host_setup.
  std::vector<std::string> copied_worker{};  // the command that starts it; empty: none is needed
  std::string ssh_client{};                  // the address from which the host sees ssh connect
};

struct WorkerPlan {
  std::vector<PlannedProcess> processes;  // the script first
  std::string address;                    // at which other hosts reach this one
  bool is_address_given = false;          // by MASTER_ADDR
  int port = 0;                           // of the rendezvous; 0: any
  std::string remote_shell = "ssh";
  std::vector<std::string> variables;  // "NAME=value", for other hosts
  double login_s = 30;                 // for a remote shell to start its command
  double start_s = 120;                // for all workers to connect

  bool has_remote_hosts() const;
  std::vector<std::string> variables_of(const PlannedProcess& process) const;
  void remove_workers_on(const std::string& host);
};

// Whether `name`, an ssh destination, is this machine. May ask the name service.
bool is_this_host(const std::string& name);

// The hosts are `host_lines` if there are any, else those of `options.hosts`, else this one. Each
// slot is one process, and a host's devices are divided among its slots. This machine comes first,
// and is added if no host names it. Throws what parse_hosts() throws, and Error(kInvalidArgument).
WorkerPlan plan_workers(const LaunchOptions& options, const std::vector<std::string>& host_lines,
                        const GetVariable& get);

// Returns the one address of this machine at which the plan's workers can reach it: MASTER_ADDR's,
// or else the one that ssh uses for all of them. Empty if there is none, as behind NAT.
std::string interface_in_use(const WorkerPlan& plan);

// Says that a worker cannot reach the script's host. `failures` are "ADDRESS (CAUSE)".
std::string no_route_message(int port, const std::vector<std::string>& failures);

// find_world() for a script and its workers. They always use Gloo, and need a secret: without one
// it throws Error(kInvalidArgument) with the remedy for the launcher.
WorldPlace find_worker_world(std::optional<int> processes, const GetVariable& get);

// The place of process 0 in the world that a script and its workers join, whoever started them.
WorldPlace script_world_place(int num_processes, const std::string& address, int port,
                              const std::string& secret);

}  // namespace millrace
