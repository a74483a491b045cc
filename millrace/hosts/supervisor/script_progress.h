// What a script has told its supervisor about its work: the slow phase that it is in, and its
// steps. It prints a line while a phase lasts, and makes the job's status (launch/job_status.h).
#pragma once

#include <sys/types.h>

#include <string>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/document.h"
#include "millrace/hosts/supervisor/worker_starter.h"
#include "millrace/hosts/supervisor/worker_table.h"

namespace millrace {

class ScriptProgress {
 public:
  ScriptProgress(pid_t script, int restarts) : script_(script), restarts_(restarts) {}

  // `phase` is such as "converting", or empty. Unless it `is_shown`, only the status has it.
  void set_phase(const std::string& phase, bool is_shown);
  // `steps` has keys of the status, and under "device_rows" the rows of each worker's ID.
  void set_steps(Value steps);
  // Says which phase lasts, if that is due.
  void print_notice(const WorkerTable& table);

  Value status(const WorkerTable& table, const std::vector<AbsentHost>& absent) const;

 private:
  std::string present_phase(const WorkerTable& table) const;
  void add_host_rows(int id, const Value& common, Value& rows) const;

  const pid_t script_;
  const int restarts_;
  const double started_s_ = monotonic_s();
  std::string phase_;
  bool is_shown_ = false;
  // Phases that follow each other closely count as one wait.
  double busy_since_s_ = 0;
  double ended_s_ = 0;
  double noticed_s_ = 0;
  Value steps_ = Value::map();
};

}  // namespace millrace
