#include "millrace/api/internal/run_directory.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/file.h>
#include <unistd.h>

#include <cerrno>
#include <chrono>
#include <filesystem>
#include <thread>
#include <utility>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/file.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/runtime/checkpoint/checkpoint.h"

namespace millrace::internal {
namespace {

namespace fs = std::filesystem;

constexpr const char* kDefaultParent = "runs";
// A killed process may still be closing its files. One behind a dropped ssh connection takes
// longer.
constexpr double kLockWaitS = 1;
constexpr double kRestartLockWaitS = 30;

bool holds_run(const fs::path& dir) {
  std::error_code ignored;
  return fs::exists(dir / kConfigFile, ignored) ||
         fs::exists(dir / kCheckpointsFolder / kLatestFile, ignored);
}

// The folder that an earlier attempt of this launch wrote; empty if none got that far.
std::string folder_of_launch(const TrainerOptions& options, const std::string& name,
                             const std::string& launch_id) {
  std::vector<std::string> candidates = {options.run_dir.empty() ? options.resume
                                                                 : options.run_dir};
  std::error_code ignored;
  const fs::path first = fs::path(kDefaultParent) / name;
  for (const fs::directory_entry& entry : fs::directory_iterator(first.parent_path(), ignored)) {
    if (options.run_dir.empty() && entry.path().string().starts_with(first.string())) {
      candidates.push_back(entry.path());
    }
  }
  for (const std::string& dir : candidates) {
    const std::optional<RunStart> start = dir.empty() ? std::nullopt : read_run_start(dir);
    if (start && start->launch_id == launch_id) {
      return dir;
    }
  }
  return "";
}

}  // namespace

FolderLock::FolderLock(const std::string& dir, bool after_restart) {
  const std::string file = dir + "/.lock";
  descriptor_ = ::open(file.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0666);
  if (descriptor_ < 0) {
    throw_write_error(file, errno);
  }
  const double deadline_s = monotonic_s() + (after_restart ? kRestartLockWaitS : kLockWaitS);
  // Other errors come from a file system without locks, where the run continues unprotected.
  while (::flock(descriptor_, LOCK_EX | LOCK_NB) != 0 && (errno == EWOULDBLOCK || errno == EINTR)) {
    if (monotonic_s() > deadline_s) {
      ::close(descriptor_);
      throw Error(ErrorCode::kInvalidArgument,
                  "another run is writing to this folder; wait for it, end it (close its trainer), "
                  "or choose another --run-dir")
          .in_file(dir);
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
  }
}

FolderLock::~FolderLock() {
  ::flock(descriptor_, LOCK_UN);  // forked data loaders share the descriptor
  ::close(descriptor_);
}

std::optional<RunStart> read_run_start(const std::string& dir) {
  const fs::path file = fs::path(dir) / kRunStartFile;
  std::error_code ignored;
  if (!fs::exists(file, ignored)) {
    return std::nullopt;
  }
  const Document document = read_document(file);
  Reader reader(document);
  expect_artifact(reader, "run", 1);
  RunStart start{reader.text("working_dir"), reader.text("launch_id"), reader.text("settings")};
  reader.finish();
  return start;
}

RunDirectory::RunDirectory(const TrainerOptions& options, std::string name, LaunchAttempt attempt)
    : name_(std::move(name)),
      attempt_(std::move(attempt)),
      path_(options.run_dir),
      resume_(options.resume) {
  if (resume_ == "auto" && (!path_.empty() || !find_checkpoint(resume_))) {
    if (path_.empty()) {
      throw Error(
          ErrorCode::kInvalidArgument,
          "--resume auto needs --run-dir: it resumes the run in that folder, or starts it there");
    }
    resume_.clear();
    repeats_ = true;
  } else if (attempt_.restarts > 0) {
    const std::string earlier = folder_of_launch(options, name_, attempt_.launch_id);
    repeats_ = !earlier.empty();
    path_ = repeats_ ? earlier : path_;
  }
  if (repeats_ && find_checkpoint(path_)) {
    resume_ = path_;
  }
  if (path_.empty() && !resume_.empty() && fs::exists(fs::path(resume_) / kConfigFile)) {
    path_ = fs::path(resume_).lexically_normal().string();
  }
  continues_ = repeats_;
  if (const std::optional<std::string> found =
          resume_.empty() ? std::nullopt : find_checkpoint(resume_)) {
    std::error_code ignored;
    continues_ = continues_ || fs::equivalent(fs::path(*found) / "../..", path_, ignored);
  }
}

bool RunDirectory::has_plan_for(const std::string& settings) const {
  const std::optional<RunStart> start = repeats_ ? read_run_start(path_) : std::nullopt;
  return start && start->settings == settings;
}

void RunDirectory::claim() {
  std::error_code ignored;
  if (lock_ || !fs::is_directory(path_, ignored)) {
    return;
  }
  const auto has = [&](const char* file) { return fs::exists(fs::path(path_) / file, ignored); };
  // A run writes run.json first. Those of earlier releases have none, but a plan.
  if (continues_ && has(kConfigFile) && !has(kRunStartFile) && !has(kPlanFile)) {
    throw Error(ErrorCode::kInvalidArgument,
                "the run would overwrite this folder's config.toml; rename that file, or choose "
                "another --run-dir")
        .in_file(path_);
  }
  const auto check_unused = [this] {
    if (!continues_ && holds_run(path_)) {
      throw Error(ErrorCode::kInvalidArgument,
                  resume_.empty()
                      ? "this folder holds a run already; continue it with --resume, or "
                        "choose another --run-dir"
                      : "this folder holds another run than the one to resume; choose "
                        "another --run-dir")
          .in_file(path_);
    }
  };
  check_unused();  // before the lock's file is made
  lock_.emplace(path_, attempt_.restarts > 0);
  check_unused();
}

bool RunDirectory::create() {
  std::error_code failure;
  const bool is_new = path_.empty() || !fs::exists(path_, failure);
  // Making a folder succeeds for exactly one of the runs that try at the same moment.
  for (int number = 1; path_.empty(); ++number) {
    const fs::path dir =
        fs::path(kDefaultParent) / (number == 1 ? name_ : fmt::format("{}-{}", name_, number));
    make_directories(dir.parent_path());
    if (fs::create_directory(dir, failure)) {
      path_ = dir;
    } else if (failure && failure != std::errc::file_exists) {
      throw_write_error(dir, failure.value());
    }
  }
  make_directories(path_);
  claim();
  return is_new;
}

void RunDirectory::record_start(const std::string& settings) const {
  std::error_code ignored;
  Value root = Value::map();
  root.set("artifact", Value::of("run"));
  root.set("version", Value::of(1));
  root.set("working_dir", Value::of(fs::current_path(ignored).string()));
  root.set("launch_id", Value::of(attempt_.launch_id));
  root.set("settings", Value::of(settings));
  write_file_atomically(fs::path(path_) / kRunStartFile, to_json(root) + "\n");
}

}  // namespace millrace::internal
