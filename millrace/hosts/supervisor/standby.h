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
#include "millrace/comm/launch/worker_processes.h"
#include "millrace/core/world_place.h"

namespace millrace {

// How long a script waits for a host that has the only copy of a trained tensor, and a worker for
// the script's host.
inline constexpr double kLongPatienceS = 30 * 60;

// What a process says about its host.
struct HostReport {
  std::string millrace;  // versions
  std::string pytorch;
  std::string machine;  // equal for the processes of one host
  std::string address;  // at which it accepts tensors
  int port = 0;         // at which it listens while the connections are checked
  int cores = 0;
  double free_memory_bytes = 0;
  std::vector<std::string> gpus;  // product names
  std::string cache;              // the folder
  double free_cache_bytes = 0;    // 0 if it cannot be written
};

Value to_value(const HostReport& report);

// How workers in standby join the script.
struct StandbyAdmission {
  std::vector<int> members;  // those that do, by their numbers in standby
  int first_process = 1;     // their first number at the script's rendezvous
  int num_processes = 1;     // there
  int port = 0;
  bool are_newcomers = false;  // the script has joined its first workers already
  double patience_s = 0;       // the script's longest wait for a silent worker
};

struct WorkerStart {
  WorldPlace place;
  bool is_newcomer = false;
};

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
  // Says which names stand for the same machine.
  std::vector<std::string> notes() const;

  // Whether its connection has ended, and whether that was because its heartbeats stopped.
  bool is_lost(int process) const;
  bool has_fallen_silent(int process) const;
  double silence_s(int process) const { return control_->silence_s(process); }
  // Closes its connection, so that it ends.
  void dismiss(int process) { control_->dismiss(process, "was lost"); }

  // Tells the workers to join the script, which from then on decides when one is lost. Call it
  // once.
  void admit(const StandbyAdmission& admission);

 private:
  std::string await_key(const std::string& kind, int process);
  void check_versions();
  void check_connections();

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

  // Waits until the script asks for this worker. Returns nothing if the script ends first.
  std::optional<WorkerStart> await_script();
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

}  // namespace millrace
