// WorkerTable: the workers of one script, which may have been started at different times. It hands
// them to the script, and notices those that end or fall silent. Main thread only.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/hosts/supervisor/worker_pool.h"

namespace millrace {

struct WorkerRecord {
  int id = 0;  // from 1; the script has 0
  std::string host;
  int slot = 0;  // on its host
  std::shared_ptr<WorkerPool> pool;
  int process = 0;  // in its pool
  double started_s = 0;
  bool is_admitted = false;    // it has been told to join the script
  bool is_joining = false;     // it is one of those that were admitted last
  bool has_only_copy = false;  // of a trained tensor
  double noticed_silence_s = 0;
  double gone_s = 0;  // when it was lost; 0: it was not

  bool is_gone() const { return gone_s > 0; }
  double silence_s() const { return is_gone() ? 0 : pool->standby()->silence_s(process); }
  bool is_silent() const;
};

// Workers that have been told to join the script.
struct AdmittedWorkers {
  TcpSocket listener;  // of the script's rendezvous
  std::string address;
  std::vector<int> ids{};  // of the processes from 1
  std::vector<std::string> names{};
};

// How long the script waits for a silent worker.
struct SilenceLimits {
  double usual_s = 0;
  double only_copy_s = 0;
};

class WorkerTable {
 public:
  using OnLoss = std::function<void(const WorkerRecord&)>;
  // Is given the error of a worker that the script has been told to join. Returns whether the
  // script is still waiting for it, and gets the error.
  using OnJoinFault = std::function<bool(const Error&)>;

  WorkerTable(OnLoss on_loss, OnJoinFault on_join_fault)
      : on_loss_(std::move(on_loss)), on_join_fault_(std::move(on_join_fault)) {}

  // The pool's workers stand by. The first one names the script's host.
  void add(const std::shared_ptr<WorkerPool>& pool);
  const std::vector<WorkerRecord>& workers() const { return workers_; }  // with some that are gone
  const std::string& script_host() const { return script_host_; }
  const std::string& secret() const { return place_.secret; }
  bool has_worker(const std::string& host, int slot) const;

  // For poll(): these become ready when a worker prints or ends.
  std::vector<pollfd> descriptors() const;
  // Passes on the workers' output, and says which have failed or are silent. Does not wait.
  void watch();

  // Tells the workers in standby to join the script.
  AdmittedWorkers admit(bool are_newcomers, const SilenceLimits& limits);
  void note_only_copies(const std::vector<int64_t>& ids);
  // Ends the workers that the script has given up.
  void drop(const std::vector<int64_t>& ids);
  // Ends all workers, and waits a few seconds at most.
  void stop();

 private:
  std::vector<std::shared_ptr<WorkerPool>> pools() const;
  void report_faults(WorkerPool& pool);
  static void report_standby_loss(const WorkerRecord& worker);
  void report_silence(WorkerRecord& worker) const;
  void mark_gone(WorkerRecord& worker);
  void remove_gone();

  OnLoss on_loss_;
  OnJoinFault on_join_fault_;
  WorldPlace place_;  // of the latest pool
  std::string script_host_;
  std::vector<WorkerRecord> workers_;  // those of one pool are consecutive
  int last_id_ = 0;
  SilenceLimits limits_;
};

}  // namespace millrace
