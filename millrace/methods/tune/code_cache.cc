#include "millrace/methods/tune/code_cache.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>

#include <cerrno>
#include <string_view>
#include <system_error>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/file.h"

namespace millrace::tune {
namespace {

constexpr std::size_t kChecksumDigits = 8;
constexpr off_t kMaxEntryBytes = 16 << 20;

std::string checksum_text(std::string_view bytes) {
  return fmt::format("{:08x}", crc32_of(bytes.data(), bytes.size()));
}

// Opens `name` in `parent` without following a link, and checks that only this user can change it.
// `type` is S_IFDIR or S_IFREG. Errors name `path`.
Descriptor open_private(int parent, const std::string& name, mode_t type, const std::string& path) {
  const auto refuse = [&path](const std::string& reason) {
    throw Error(ErrorCode::kBadFile, reason).in_file(path);
  };
  Descriptor file(::openat(parent, name.c_str(), O_PATH | O_NOFOLLOW | O_CLOEXEC));
  struct stat status = {};
  if (!file.open() || ::fstat(file.get(), &status) != 0) {
    refuse(errno == ENOENT ? "it is missing, or was compiled for another version or processor"
                           : std::generic_category().message(errno));
  } else if ((status.st_mode & S_IFMT) != type) {
    refuse(type == S_IFDIR ? "it is a link or no folder; delete it"
                           : "it is a link or no regular file");
  } else if (status.st_uid != ::geteuid()) {
    refuse("it belongs to another user; set MILLRACE_CACHE to a folder of your own");
  } else if ((status.st_mode & (S_IWGRP | S_IWOTH)) != 0) {
    refuse("other users can write to it; delete it");
  } else if (type == S_IFREG && status.st_size > kMaxEntryBytes) {
    refuse("it is damaged");
  }
  return file;
}

}  // namespace

CodeCache::CodeCache(const std::string& cache_dir, std::string processor)
    : folder_(cache_dir + "/generated-kernels"), processor_(std::move(processor)) {}

Descriptor CodeCache::open_folder() const {
  return open_private(AT_FDCWD, folder_, S_IFDIR, folder_);
}

std::string CodeCache::label_of(const KernelSource& source) const {
  return fmt::format("\n// {}\n{}", processor_, source.text);
}

std::string CodeCache::name_of(const KernelSource& source) const {
  return checksum_text(label_of(source)) + ".so";
}

void CodeCache::create() const {
  if (::mkdir(folder_.c_str(), S_IRWXU) != 0 && errno != EEXIST) {
    throw_write_error(folder_, errno);
  }
  open_folder();
}

void CodeCache::store(const GeneratedKernel& kernel) const {
  create();
  const std::string path = folder_ + "/" + name_of(kernel.source);
  const std::string content = kernel.library + label_of(kernel.source);
  write_file_atomically(path, content + checksum_text(content));
  if (::chmod(path.c_str(), S_IRUSR | S_IWUSR) != 0) {  // whatever the umask
    throw_write_error(path, errno);
  }
}

kernels::CompiledKernel CodeCache::load(const KernelSource& source) const {
  const Descriptor folder = open_folder();
  const std::string name = name_of(source);
  const std::string path = folder_ + "/" + name;
  open_private(folder.get(), name, S_IFREG, path);
  // Through the checked folder, which someone who can write to a parent could replace by name.
  const std::string checked = fmt::format("/proc/self/fd/{}/{}", folder.get(), name);
  const std::string entry = read_file(checked, kMaxEntryBytes);
  const std::string_view content =
      std::string_view(entry).substr(0, entry.size() - kChecksumDigits);
  if (!content.ends_with(label_of(source)) || !entry.ends_with(checksum_text(content))) {
    throw Error(ErrorCode::kBadFile, "it is damaged").in_file(path);
  }
  return load_kernel(checked, source);
}

LoadedWinners load_winners(const CodeCache& cache, const std::vector<TuningRecord>& records,
                           const KernelSchedules& schedules) {
  LoadedWinners loaded;
  for (const TuningRecord& record : records) {
    const KernelKnobs& knobs = record.best.knobs;
    const auto wanted = schedules.find(record.task);
    if (!record.used || !record.generated || wanted == schedules.end() || wanted->second != knobs) {
      continue;
    }
    if (const auto source = kernel_source(record.task, knobs, kernels::instruction_sets().back())) {
      try {
        kernels::add_compiled_kernel(record.task, knobs, cache.load(*source));
        ++loaded.count;
      } catch (const Error& error) {
        loaded.failures.emplace_back(error.what());
      }
    }
  }
  return loaded;
}

}  // namespace millrace::tune
