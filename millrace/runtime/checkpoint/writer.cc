#include "millrace/runtime/checkpoint/writer.h"

#include <fcntl.h>
#include <fmt/format.h>

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <random>
#include <tuple>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/checkpoint/slice_tables.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;

constexpr const char* kPrefix = "step-";
constexpr const char* kHiddenPrefix = ".step-";

// Hidden folders hold half a checkpoint or one on its way out: their process was killed.
void remove_leftovers(const fs::path& dir) {
  std::error_code ignored;
  for (const fs::directory_entry& entry : fs::directory_iterator(dir, ignored)) {
    if (entry.path().filename().string().rfind(kHiddenPrefix, 0) == 0) {
      fs::remove_all(entry.path(), ignored);
    }
  }
}

// Without a readable manifest it does not count as the last finite one.
bool is_finite_checkpoint(const fs::path& path) {
  try {
    return manifest_from(read_document(path / kManifestFile)).finite;
  } catch (const Error&) {
    return false;
  }
}

// Keeps the `keep` checkpoints that were written last, `latest` among them, and the last finite
// one.
void remove_old(const fs::path& dir, const std::string& latest, int64_t keep) {
  struct Found {
    fs::file_time_type written;
    std::string name;
  };
  std::vector<Found> others;
  std::error_code ignored;
  for (const fs::directory_entry& entry : fs::directory_iterator(dir, ignored)) {
    const std::string name = entry.path().filename().string();
    // A folder of another name, such as a copy that somebody put aside, is not ours.
    const std::string number = name.rfind(kPrefix, 0) == 0 ? name.substr(std::strlen(kPrefix)) : "";
    if (number.size() >= 8 && number.find_first_not_of("0123456789") == std::string::npos &&
        name != latest) {
      others.push_back({entry.last_write_time(ignored), name});
    }
  }
  std::sort(others.begin(), others.end(), [](const Found& a, const Found& b) {
    return std::tie(a.written, a.name) > std::tie(b.written, b.name);
  });
  if (std::ssize(others) < keep) {
    return;
  }
  bool has_finite = is_finite_checkpoint(dir / latest);
  for (std::size_t i = 0; i < others.size(); ++i) {
    const bool last_finite = !has_finite && is_finite_checkpoint(dir / others[i].name);
    has_finite = has_finite || last_finite;
    if (last_finite || static_cast<int64_t>(i) + 1 < keep) {
      continue;
    }
    // Hidden first: a kill must not leave half of a checkpoint under a checkpoint's name.
    const fs::path hidden = dir / ("." + others[i].name + ".old");
    fs::rename(dir / others[i].name, hidden, ignored);
    fs::remove_all(hidden, ignored);
  }
}

// A checkpoint of this very step can be there already after a resume. Then the two folders swap
// names in one step, so that `latest` never names a folder that is not there.
void put_in_place(const fs::path& aside, const fs::path& target) {
  std::error_code ignored;
  if (!fs::exists(target, ignored)) {
    std::error_code failed;
    fs::rename(aside, target, failed);
    if (failed) {
      throw_write_error(target.string(), failed.value());
    }
    return;
  }
  if (::renameat2(AT_FDCWD, aside.c_str(), AT_FDCWD, target.c_str(), RENAME_EXCHANGE) != 0) {
    if (errno != EINVAL && errno != ENOSYS && errno != ENOTSUP) {
      throw_write_error(target.string(), errno);
    }
    // A file system that cannot swap (NFS, some of FUSE's): one after the other.
    const fs::path old = target.parent_path() / ("." + target.filename().string() + ".old");
    std::error_code failed;
    fs::rename(target, old, failed);
    if (!failed) {
      fs::rename(aside, target, failed);
    }
    if (failed) {
      throw_write_error(target.string(), failed.value());
    }
    fs::remove_all(old, ignored);
    return;
  }
  fs::remove_all(aside, ignored);
}

}  // namespace

CheckpointWriter::CheckpointWriter(const std::string& dir, CheckpointManifest manifest,
                                   int64_t keep)
    : dir_(dir),
      manifest_(std::move(manifest)),
      keep_(keep),
      name_(fmt::format("{}{:08d}", kPrefix, manifest_.step)),
      aside_(dir_ / fmt::format(".{}.{:08x}", name_, std::random_device()())) {
  make_directories(dir);
  remove_leftovers(dir_);
  std::error_code ignored;
  if (keep_ > 0 && fs::exists(dir_ / kLatestFile, ignored)) {
    // Also before the save: repeated kills between a save and its cleanup would fill the disk.
    remove_old(dir_, trim(read_file(dir_ / kLatestFile)), keep_);
  }
  make_directories(aside_);
}

CheckpointWriter::~CheckpointWriter() {
  file_.reset();
  std::error_code ignored;
  fs::remove_all(aside_, ignored);
}

void CheckpointWriter::edit(const ManifestEdit& change) {
  const std::lock_guard lock(manifest_mutex_);
  if (in_place_) {
    edit_manifest(dir_ / name_, change);
  } else {
    change(manifest_);
  }
}

void CheckpointWriter::start_file(const char* name, const std::vector<TensorEntry>& tensors) {
  if (file_) {
    file_->finish();
  }
  file_.emplace((aside_ / name).string(), tensors);
}

void CheckpointWriter::write(const at::Tensor& tensor) {
  const std::size_t num_shared = manifest_.tensors.size();
  if (!file_) {
    start_file(kTensorsFile, manifest_.tensors);
  }
  if (written_ == num_shared) {
    start_file(kReplicaTensorsFile, manifest_.replica_tensors);
  }
  TensorEntry& entry = written_ < num_shared ? manifest_.tensors[written_]
                                             : manifest_.replica_tensors.at(written_ - num_shared);
  entry.crc32 = file_->write(tensor);
  ++written_;
}

void CheckpointWriter::write_user_tensors(const std::map<std::string, at::Tensor>& tensors) {
  write_extra_file(kUserTensorsFile, kUserChecksumKey, tensors);
}

void CheckpointWriter::write_data_tensors(const std::map<std::string, at::Tensor>& tensors) {
  write_extra_file(kDataTensorsFile, kDataChecksumKey, tensors);
}

void CheckpointWriter::write_extra_file(const char* file_name, const char* checksum_key,
                                        const std::map<std::string, at::Tensor>& tensors) {
  if (tensors.empty()) {
    return;
  }
  std::vector<TensorEntry> entries;
  for (const auto& [name, tensor] : tensors) {
    entries.push_back(entry_of({name, "", tensor}));
  }
  SafetensorsWriter file((aside_ / file_name).string(), std::move(entries));
  uint32_t checksum = 0;
  for (const auto& [name, tensor] : tensors) {
    checksum += file.write(tensor);
  }
  file.finish();
  const std::lock_guard lock(manifest_mutex_);
  manifest_.identity.values[checksum_key] = std::to_string(checksum);
}

std::string CheckpointWriter::commit(bool finite) {
  if (manifest_.tensors.empty() || manifest_.tensors.front().slices.empty()) {
    MILLRACE_CHECK(written_ == manifest_.tensors.size() + manifest_.replica_tensors.size());
    if (!file_) {
      start_file(kTensorsFile, {});
    }
    file_->finish();
  }
  {
    const std::lock_guard lock(manifest_mutex_);
    manifest_.finite = finite;
    move_slices_to_tables(manifest_, aside_ / kSliceTablesFile);
    write_file_atomically(aside_ / kManifestFile, to_json(to_value(manifest_)) + "\n");
    put_in_place(aside_, dir_ / name_);
    in_place_ = true;
  }
  sync_directory(dir_);
  write_file_atomically(dir_ / kLatestFile, name_ + "\n");
  if (keep_ > 0) {
    remove_old(dir_, name_, keep_);
  }
  return path();
}

void edit_manifest(const std::string& path, const ManifestEdit& edit) {
  const fs::path file = fs::path(path) / kManifestFile;
  CheckpointManifest manifest = manifest_from(read_document(file));
  edit(manifest);
  write_file_atomically(file, to_json(to_value(manifest)) + "\n");
}

}  // namespace millrace
