// LaunchedWorld: joins a launcher's processes before they have a model. Their Trainer then takes it
// over, through TrainerOptions. Python needs that to agree on the checkpoint, which decides how the
// model is converted and where the user's loop continues.
//
// If a collective method fails, it fails in all processes, and the world is unusable. Use it from
// one thread at a time, and not during a call of the trainer.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/api/trainer.h"

namespace millrace {

class Membership;

// The checkpoint to resume.
struct SharedCheckpoint {
  std::string manifest;  // the text of its manifest.json
  std::string own_path;  // empty if this process has no copy
  bool is_everywhere = false;
  std::string note;  // for the user; may be empty
};

class LaunchedWorld {
 public:
  // Waits for nobody. Of `config`, the workers, the device and the keys about connections must be
  // those that the trainer will get.
  LaunchedWorld(const RunConfig& config, const std::string& backend);
  ~LaunchedWorld();

  // See Membership::exchange_status(). Throws kInterrupted as soon as `should_stop` returns true.
  std::vector<std::string> exchange_status(const std::string& status,
                                           const std::function<bool()>& should_stop);
  double join_timeout_s() const;

  // These four are collective. The first waits for the other processes, at most the join timeout.
  void join();
  // See agree_on_checkpoint(). Nothing if there is none that process 0 can read.
  std::optional<SharedCheckpoint> find_checkpoint(const std::string& run_dir,
                                                  const std::string& resume);
  // Process 0's tensors, in every process.
  StateDict broadcast(const StateDict& tensors);
  // Throws unless these weights from files are equal in all processes. It skips the mapped ones,
  // which the trainer compares.
  void check_weights(const StateDict& weights);

  // If no trainer has taken over: as Trainer::close() and Trainer::abort().
  void close();
  void abort(const Error& error);

  const WorldPlace& place() const { return place_; }
  // Whether the launcher says that all processes are on this host.
  bool is_on_one_host() const;
  const std::shared_ptr<Membership>& membership() const { return membership_; }

 private:
  template <typename Work>
  auto or_abort(const Work& work);

  const WorldPlace place_;
  const ParallelConfig parallel_;
  const std::shared_ptr<Membership> membership_;  // shared with the trainer
};

}  // namespace millrace
