// OrderedQueue: runs a process's blocking operations one at a time, in an order that all processes
// agree on. The earliest unfinished operation of the world is then the next one of all its
// participants, so operations that wait for each other cannot deadlock.
//
// Every participant proposes a position for an operation, and all settle on the largest proposal.
// An operation runs once it is settled and no other, settled or not, has a smaller position. This
// is total-order multicast by Skeen's algorithm. The callers carry the proposals between processes.
//
// A proposal holds up later operations until it is settled, so propose only an operation that all
// its participants are ready for, and wait for nothing but their proposals before settling it.
// Torch-free; any thread.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <thread>

#include "millrace/base/error.h"
#include "millrace/comm/transport/abort_flag.h"

namespace millrace {

class OrderedQueue {
 public:
  struct Options {
    int process = 0;
    int num_processes = 1;
    double timeout_s = 60;  // of wait()
    // Called on the queue's thread for the first operation that throws, unless the cause is an
    // abort or stop(). Nothing runs afterwards.
    std::function<void(const Error&)> on_failure{};
  };
  struct Operation {
    std::string name;           // the subject of an error message
    std::function<void()> run;  // must have a deadline of its own
  };

  // `abort` outlives the queue.
  OrderedQueue(Options options, const AbortFlag& abort);
  ~OrderedQueue();

  // Returns this process's proposal. No process ever makes the same one again.
  int64_t propose(Operation operation);
  // `position`: the largest proposal of the operation's participants.
  void settle(int64_t proposal, int64_t position);
  // Blocks until the operation `name` at `position` has run. Throws the queue's failure, kTimeout,
  // or kPeerLost after an abort.
  void wait(int64_t position, const std::string& name);
  // Waits for the running operation, and ends the thread. From one thread; idempotent.
  void stop();

 private:
  struct Entry {
    Operation operation;
    bool settled = false;
  };

  void serve();
  std::optional<Error> attempt(const Operation& operation);
  Error timeout_of(const std::string& name) const;

  const Options options_;
  const AbortFlag& abort_;
  std::mutex mutex_;
  std::condition_variable changed_;
  std::map<int64_t, Entry> entries_;  // by position; by proposal until settled
  int64_t clock_ = 0;                 // a proposal is clock x processes + process
  int64_t finished_ = 0;              // the position of the last operation that has run
  std::optional<Error> failure_;
  bool stopping_ = false;
  std::thread thread_;
};

}  // namespace millrace
