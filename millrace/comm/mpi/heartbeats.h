// Heartbeats between process 0 and every other process, as empty MPI messages with a tag of their
// own. Used by the wire's thread.
#pragma once

#include <functional>
#include <map>
#include <string>
#include <vector>

#include "millrace/comm/heartbeat.h"
#include "millrace/comm/mpi/session.h"

namespace millrace {

class MpiHeartbeats {
 public:
  MpiHeartbeats(MPI_Comm comm, int process, int num_processes, double timeout_s);

  bool is_due();  // to be asked often; call beat() if it is
  // Exchanges heartbeats with the processes that `is_active`, and returns the silent ones.
  std::vector<int> beat(const std::function<bool(int)>& is_active);
  void heard(int process) { clock_.heard(process); }  // any other sign of life
  std::string silence_text() const;                   // for WireListener::on_silent()
  void finish();                                      // leaves no request or message with MPI

 private:
  void receive_all();

  MPI_Comm comm_;
  HeartbeatClock clock_;
  std::map<int, MPI_Request> sends_;  // by process: the last heartbeat
};

}  // namespace millrace
