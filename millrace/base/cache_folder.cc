#include "millrace/base/cache_folder.h"

#include <fcntl.h>
#include <linux/magic.h>
#include <sys/file.h>
#include <sys/vfs.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cmath>
#include <cstdlib>
#include <system_error>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

std::filesystem::path nearest_existing_path(const std::string& folder) {
  std::error_code ignored;
  std::filesystem::path existing = std::filesystem::absolute(folder, ignored);
  while (existing.has_relative_path() && !std::filesystem::exists(existing, ignored)) {
    existing = existing.parent_path();
  }
  return existing;
}

struct CachedFile {
  std::filesystem::path path;
  std::filesystem::file_time_type last_use;
  int64_t bytes = 0;
};

// Whether the name starts with a SHA-256. The user may have named a folder that holds other files.
bool is_cache_entry(const std::string& name) {
  return std::min(name.find_first_not_of("0123456789abcdef"), name.size()) == 64;
}

// Lists the least recently used file first. Another process may delete one at any time.
std::vector<CachedFile> cached_files(const std::filesystem::path& folder) {
  std::vector<CachedFile> files;
  for (const char* part : {"weights", "conversions"}) {
    std::error_code error;
    for (std::filesystem::directory_iterator file(folder / part, error), end; file != end;
         file.increment(error)) {
      const auto bytes = static_cast<int64_t>(file->file_size(error));
      if (!error && is_cache_entry(file->path().filename())) {
        files.push_back({file->path(), file->last_write_time(error), bytes});
      }
    }
  }
  std::ranges::sort(files, {}, &CachedFile::last_use);
  return files;
}

bool remove_unless_locked(const std::filesystem::path& path) {
  const int file = ::open(path.c_str(), O_RDWR | O_CLOEXEC);
  if (file < 0) {
    return errno == ENOENT;
  }
  const bool is_locked = ::flock(file, LOCK_EX | LOCK_NB) != 0 && errno == EWOULDBLOCK;
  const bool is_removed = !is_locked && ::unlink(path.c_str()) == 0;
  ::close(file);
  return is_removed;
}

}  // namespace

int64_t writable_bytes(const std::string& folder) {
  std::error_code error;
  const std::filesystem::path existing = nearest_existing_path(folder);
  const std::filesystem::space_info space = std::filesystem::space(existing, error);
  const bool is_usable = !folder.empty() && !error && ::access(existing.c_str(), W_OK) == 0 &&
                         std::filesystem::is_directory(existing, error);
  return is_usable ? static_cast<int64_t>(std::min<std::uintmax_t>(space.available, INT64_MAX / 2))
                   : 0;
}

bool is_memory_backed(const std::string& folder) {
  struct statfs system = {};
  return ::statfs(nearest_existing_path(folder).c_str(), &system) == 0 &&
         (system.f_type == TMPFS_MAGIC || system.f_type == RAMFS_MAGIC);
}

int64_t cache_limit_bytes() {
  const char* text = std::getenv(kCacheLimitVariable);
  if (text == nullptr || *text == '\0') {
    return 32'000'000'000;
  }
  char* end = nullptr;
  const double bytes = std::strtod(text, &end);
  if (*end != '\0' || std::isnan(bytes) || bytes < 0) {
    throw Error(ErrorCode::kInvalidArgument,
                "expected a number of bytes, such as 50e9, found " + in_quotes(text))
        .at_key(kCacheLimitVariable);
  }
  return static_cast<int64_t>(std::min(bytes, 1e18));
}

int64_t trim_cache(const std::filesystem::path& folder, int64_t bytes,
                   std::filesystem::file_time_type spare_since) {
  constexpr std::chrono::days kKeptUnused(30);
  const std::vector<CachedFile> files = cached_files(folder);
  int64_t total = 0;
  for (const CachedFile& file : files) {
    total += file.bytes;
  }
  for (const CachedFile& file : files) {
    const auto kept_since = total > bytes ? spare_since : spare_since - kKeptUnused;
    if (file.last_use < kept_since && remove_unless_locked(file.path)) {
      total -= file.bytes;
    }
  }
  return total;
}

}  // namespace millrace
