#include "millrace/base/file_writer.h"

#include <fcntl.h>
#include <unistd.h>

#include <cerrno>
#include <utility>

#include "millrace/base/file.h"

namespace millrace {

FileWriter::FileWriter(const std::string& path, const std::string& shown_path)
    : shown_path_(shown_path.empty() ? path : shown_path) {
  do {
    descriptor_ = ::open(path.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0666);
  } while (descriptor_ < 0 && errno == EINTR);
  if (descriptor_ < 0) {
    throw_write_error(shown_path_, errno);
  }
}

FileWriter::~FileWriter() {
  if (descriptor_ >= 0) {
    ::close(descriptor_);
  }
}

void FileWriter::append(std::string_view bytes) {
  while (!bytes.empty()) {
    // A short write is no error yet: the next one continues or says why not.
    const ssize_t written = ::write(descriptor_, bytes.data(), bytes.size());
    if (written >= 0) {
      bytes.remove_prefix(static_cast<std::size_t>(written));
    } else if (errno != EINTR) {
      throw_write_error(shown_path_, errno);
    }
  }
}

void FileWriter::finish() {
  // Some file systems cannot flush one file (EINVAL). Network quotas may only show at close().
  if ((::fsync(descriptor_) != 0 && errno != EINVAL) ||
      ::close(std::exchange(descriptor_, -1)) != 0) {
    throw_write_error(shown_path_, errno);
  }
}

}  // namespace millrace
