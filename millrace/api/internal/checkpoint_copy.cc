#include "millrace/api/internal/checkpoint_copy.h"

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <map>
#include <optional>
#include <vector>

#include "millrace/api/internal/run_directory.h"
#include "millrace/base/file.h"
#include "millrace/base/file_writer.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace::internal {
namespace {

namespace fs = std::filesystem;

constexpr int64_t kCopiedChunkBytes = 4 << 20;
constexpr const char* kBestFolder = "best";  // written by Python's fit(keep_best=True)

// Sends files from one process to process 0. All processes make the same calls.
class FileTransfer {
 public:
  FileTransfer(World& world, int source) : world_(world), source_(source) {}

  bool sends() const { return world_.process() == source_; }

  template <typename T>
  T of_source(const T& own) const {
    return all_gather(world_, sends() ? own : T(), kPatienceS)
        .at(static_cast<std::size_t>(source_));
  }

  // Copies these files and folders of the source's `from`, if they exist, into process 0's `to`.
  void copy(const fs::path& from, const std::vector<std::string>& names, const fs::path& to) const {
    for (const auto& [name, bytes] : of_source(sends() ? file_sizes(from, names) : FileSizes())) {
      copy_file(from / name, bytes, below(to, name));
    }
  }

  // `name` comes from another host, and must stay inside `folder`.
  static fs::path below(const fs::path& folder, const fs::path& name) {
    if (name.is_absolute() || std::ranges::count(name, fs::path("..")) > 0) {
      throw Error(ErrorCode::kBadFile, "another host's checkpoint is outside its run folder")
          .in_file(name);
    }
    return (folder / name).lexically_normal();
  }

 private:
  using FileSizes = std::map<std::string, int64_t>;

  static FileSizes file_sizes(const fs::path& folder, const std::vector<std::string>& names) {
    FileSizes sizes;
    const auto add = [&](const fs::path& path) {
      if (fs::is_regular_file(path)) {
        sizes[path.lexically_relative(folder)] = static_cast<int64_t>(fs::file_size(path));
      }
    };
    for (const std::string& name : names) {
      add(folder / name);
      if (fs::is_directory(folder / name)) {
        std::ranges::for_each(fs::recursive_directory_iterator(folder / name), add);
      }
    }
    return sizes;
  }

  // Replaces `to` only when the copy is complete.
  void copy_file(const fs::path& from, int64_t bytes, const fs::path& to) const {
    const std::string draft = to.string() + ".part";
    std::ifstream reader;
    std::optional<FileWriter> writer;
    if (sends()) {
      reader.open(from, std::ios::binary);
    } else if (world_.leads()) {
      make_directories(fs::absolute(to).parent_path());
      writer.emplace(draft, to);
    }
    for (int64_t done = 0; done < bytes; done += kCopiedChunkBytes) {
      std::string chunk(sends() ? std::min(kCopiedChunkBytes, bytes - done) : 0, '\0');
      if (sends() && !reader.read(chunk.data(), std::ssize(chunk))) {
        throw Error(ErrorCode::kBadFile, "cannot read the file to send it to process 0")
            .in_file(from);
      }
      const std::vector<std::string> chunks = gather(world_, chunk, kPatienceS);
      if (writer) {
        writer->append(chunks.at(static_cast<std::size_t>(source_)));
      }
    }
    if (writer) {
      writer->finish();
      fs::rename(draft, to);
    }
  }

  World& world_;
  const int source_;
};

fs::path without_final_slash(const fs::path& path) {
  return path.has_filename() ? path : path.parent_path();
}

// A config.toml in a folder that no run has written is the user's.
bool may_write_records(const fs::path& run_dir) {
  return !fs::exists(run_dir / kConfigFile) || fs::exists(run_dir / kRunStartFile) ||
         fs::exists(run_dir / kPlanFile);
}

std::string copy_checkpoint_files(World& world, int source, const std::string& where,
                                  const std::string& checkpoint) {
  const FileTransfer transfer(world, source);
  // ".", "step-N" or "checkpoints/step-N"
  const fs::path inside =
      transfer.of_source(fs::path(checkpoint).lexically_relative(where).string());
  const bool is_run_folder = inside.parent_path() == kCheckpointsFolder;
  const fs::path target = without_final_slash(FileTransfer::below(where, inside));
  // CheckpointWriter removes what is left under such a name.
  const fs::path hidden = target.parent_path() / ("." + target.filename().string() + ".copy");
  std::optional<FolderLock> lock;
  if (world.leads()) {
    if (is_run_folder) {
      make_directories(where);
      lock.emplace(where);
    }
    fs::remove_all(hidden);
  }
  transfer.copy(checkpoint, {"."}, hidden);
  if (broadcast(world, world.leads() && is_run_folder && may_write_records(where), kPatienceS)) {
    transfer.copy(where,
                  {kRunStartFile, kConfigFile, kPlanFile, kProfileFile, kMetricsFile, kBestFolder},
                  where);
  }
  if (world.leads()) {
    sync_directory(hidden);
    if (inside != ".") {
      fs::remove_all(target);
    }
    fs::rename(hidden, target);
    if (inside != ".") {
      write_file_atomically(target.parent_path() / kLatestFile, target.filename().string() + "\n");
    }
  }
  barrier(world, kPatienceS);
  return target;
}

}  // namespace

std::string copy_checkpoint_to_process_0(World& world, int source, const std::string& where,
                                         const std::string& checkpoint) {
  try {
    return copy_checkpoint_files(world, source, where, checkpoint);
  } catch (const fs::filesystem_error& error) {
    throw Error(ErrorCode::kBadFile,
                "cannot copy the checkpoint to process 0: " + error.code().message())
        .in_file(error.path1());
  }
}

}  // namespace millrace::internal
