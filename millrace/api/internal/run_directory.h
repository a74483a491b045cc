// The folder that a run writes: which one it is, its lock, and what a restart finds in it. Used by
// process 0 only.
#pragma once

#include <optional>
#include <string>

#include "millrace/api/trainer.h"

namespace millrace::internal {

// Keeps other runs out of a folder, until it is destroyed or its process ends.
class FolderLock {
 public:
  // Throws Error(kInvalidArgument) if another run holds the folder.
  explicit FolderLock(const std::string& dir, bool after_restart = false);
  ~FolderLock();
  FolderLock(const FolderLock&) = delete;
  FolderLock& operator=(const FolderLock&) = delete;

 private:
  int descriptor_ = -1;
};

inline constexpr const char* kRunStartFile = "run.json";

// How the run in a folder was last started.
struct RunStart {
  std::string working_dir;  // against which the configuration's paths are resolved
  std::string launch_id;    // LaunchAttempt's
  std::string settings;     // a digest of those that plan.json was made for; empty before that
};
// Nothing if the folder has no such file.
std::optional<RunStart> read_run_start(const std::string& dir);

class RunDirectory {
 public:
  // Decides without writing anything.
  RunDirectory(const TrainerOptions& options, std::string name, LaunchAttempt attempt);

  // What to resume from; empty: nothing.
  const std::string& resume() const { return resume_; }
  // Whether this is the same command again, after a restart or with resume = "auto".
  bool repeats() const { return repeats_; }
  // Whether the folder holds a plan for these settings, which such a run keeps.
  bool has_plan_for(const std::string& settings) const;
  // Whether the folder holds earlier steps of this run.
  bool continues() const { return continues_; }
  // Empty until create(), unless the options name one.
  const std::string& path() const { return path_; }

  // Locks the folder if it exists. Throws Error(kInvalidArgument) if it belongs to another run.
  void claim();
  // Makes and locks it. Returns whether it is new.
  bool create();
  // `settings`: see RunStart.
  void record_start(const std::string& settings) const;

 private:
  std::string name_;
  LaunchAttempt attempt_;
  std::string path_;
  std::string resume_;
  bool repeats_ = false;
  bool continues_ = false;
  std::optional<FolderLock> lock_;
};

}  // namespace millrace::internal
