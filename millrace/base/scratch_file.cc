#include "millrace/base/scratch_file.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <utility>

namespace millrace {

ScratchFile::ScratchFile(std::string content)
    : content_(std::move(content)), file_(nullptr, std::fclose) {
  std::error_code failure;
  std::string name = (std::filesystem::temp_directory_path(failure) / "millrace-XXXXXX").string();
  const int descriptor = failure ? -1 : ::mkostemp(name.data(), O_CLOEXEC);
  if (descriptor < 0) {
    throw error(failure ? failure.value() : errno);
  }
  ::unlink(name.c_str());
  file_.reset(::fdopen(descriptor, "w+b"));
  MILLRACE_CHECK(file_ != nullptr);
}

void ScratchFile::append(const void* data, std::size_t bytes) {
  if (std::fwrite(data, 1, bytes, file_.get()) != bytes) {
    throw error(errno);
  }
}

void ScratchFile::flush() {
  if (std::fflush(file_.get()) != 0) {
    throw error(errno);
  }
}

void ScratchFile::read(std::size_t offset, std::size_t bytes, void* out) const {
  for (std::size_t done = 0; done < bytes;) {
    const ssize_t got = ::pread(::fileno(file_.get()), static_cast<char*>(out) + done, bytes - done,
                                static_cast<off_t>(offset + done));
    MILLRACE_CHECK(got != 0, "read beyond the end of " + content_);
    if (got > 0) {
      done += got;
    } else if (errno != EINTR) {
      throw error(errno);
    }
  }
}

Error ScratchFile::error(int number) const {
  const bool full = number == ENOSPC || number == EDQUOT || number == EFBIG;
  return Error(
      full ? ErrorCode::kNoSpace : ErrorCode::kBadFile,
      fmt::format(
          "cannot keep {} in the temporary folder: {}; set TMPDIR to a folder with enough space",
          content_, std::strerror(number)));
}

}  // namespace millrace
