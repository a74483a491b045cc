#include "millrace/base/atomic_file.h"

#include <fmt/format.h>
#include <unistd.h>

#include <cerrno>
#include <cstdio>
#include <filesystem>
#include <utility>

#include "millrace/base/file.h"

namespace millrace {

AtomicFile::AtomicFile(std::string path)
    : path_(std::move(path)),
      temporary_(fmt::format("{}.tmp.{}", path_, ::getpid())),
      file_(temporary_, path_) {}

AtomicFile::~AtomicFile() {
  if (!temporary_.empty()) {
    ::unlink(temporary_.c_str());
  }
}

void AtomicFile::commit() {
  file_.finish();
  if (std::rename(temporary_.c_str(), path_.c_str()) != 0) {
    throw_write_error(path_, errno);
  }
  temporary_.clear();
  sync_directory(std::filesystem::path(path_).parent_path().string());
}

}  // namespace millrace
