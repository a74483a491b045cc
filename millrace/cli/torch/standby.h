// Standby: how a script's workers wait for it. They meet the supervisor at once, so that a wrong
// version or a firewall shows before the script has run, and then wait for as long as it answers
// their heartbeats. Its connections stay open beside the script's own world, and a worker ends
// when they close or fall silent. Main thread only.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/comm/control/control_plane.h"
#include "millrace/core/world_place.h"
#include "millrace/launch/worker_processes.h"

namespace millrace::cli {

// What a process says about its host.
struct HostReport {
  std::string millrace;  // versions
  std::string pytorch;
  std::string address;  // at which it accepts tensors
  int port = 0;         // at which it listens while the connections are checked
  int cores = 0;
  double free_memory_bytes = 0;
  std::vector<std::string> gpus;  // product names
  std::string cache;              // the folder
  double free_cache_bytes = 0;    // 0 if it cannot be written
};

Value to_value(const HostReport& report);

// The supervisor's side, as process 0 of `place`.
class StandbyServer {
 public:
  // Meets the workers, compares versions, and has every process connect to those of other hosts.
  // `names` are the hosts as the user knows them; empty: as they call themselves. `on_wait` is
  // called regularly meanwhile, and may throw. Throws what meet_processes() throws.
  StandbyServer(const WorldPlace& place, std::vector<std::string> names,
                std::function<void()> on_wait);
  ~StandbyServer();

  // By process.
  const std::vector<std::string>& names() const { return names_; }
  const std::vector<HostReport>& reports() const { return reports_; }
  // Wrong versions, and connections that failed. If there is one, the workers end.
  const std::vector<HostFault>& faults() const { return faults_; }

  // Whether that worker was dropped because its heartbeats stopped.
  bool has_fallen_silent(int process) const;

  // Tells the workers to join the script at `port`, and renumbers them if some were lost. Returns
  // the former number of each process of that world. Call it once.
  std::vector<int> release(int port);

 private:
  std::string await_key(const std::string& kind, int process);
  void check_versions();
  void check_connections();
  bool is_lost(int process) const;

  std::vector<std::string> names_;
  std::function<void()> on_wait_;
  std::vector<HostReport> reports_;
  std::vector<HostFault> faults_;
  mutable std::mutex mutex_;
  std::map<int, ControlEvent::Kind> lost_;  // by process; guarded by mutex_
  std::shared_ptr<ControlPlane> control_;
};

// A worker's side.
class StandbyClient {
 public:
  // Meets the supervisor and takes part in its checks. Throws the first fault of any host.
  explicit StandbyClient(const WorldPlace& place);

  // Waits until the script asks for its workers, and returns this one's place in its world. Returns
  // nothing if the script ends first.
  std::optional<WorldPlace> await_script();
  // `on_end` is called on another thread when the supervisor has ended, or with an error when its
  // host has stopped answering. It must not block.
  void watch_supervisor(const std::function<void(const std::optional<Error>&)>& on_end);

 private:
  WorldPlace place_;
  std::shared_ptr<ControlPlane> control_;
};

// Whether process 0 of `place` listens on loopback only.
bool is_on_one_host(const WorldPlace& place);
// The address at which this process reaches process 0.
std::string script_address(const WorldPlace& place);

}  // namespace millrace::cli
