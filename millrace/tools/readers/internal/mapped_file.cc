#include "millrace/tools/readers/internal/mapped_file.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/gz_file.h"
#include "millrace/base/text.h"

namespace millrace::internal {
namespace {

// Pages of a larger file are released after each read, so that resident memory does not grow.
constexpr int64_t kMaxResidentBytes = int64_t{32} << 20;

int64_t size_of_open_file(std::FILE* file) {
  struct stat status = {};
  return ::fstat(::fileno(file), &status) == 0 ? status.st_size : 0;
}

}  // namespace

MappedFile::MappedFile(std::string path) : path_(std::move(path)), file_(nullptr, std::fclose) {
  const auto cannot_open = [this] {
    return Error(ErrorCode::kBadFile, fmt::format("cannot open: {}", std::strerror(errno)))
        .in_file(path_);
  };
  struct stat status = {};
  if (::stat(path_.c_str(), &status) != 0) {
    throw cannot_open();
  }
  if (S_ISREG(status.st_mode)) {
    file_.reset(std::fopen(path_.c_str(), "rbe"));
    if (file_ == nullptr) {
      throw cannot_open();
    }
    std::string start(3, '\0');
    if (std::fread(start.data(), 1, start.size(), file_.get()) == 3 && start == "\x1F\x8B\x08") {
      unpack();
    }
  } else if (S_ISFIFO(status.st_mode)) {
    unpack();
  } else {
    throw Error(ErrorCode::kBadFile, fmt::format("expected a file, found a {}",
                                                 S_ISDIR(status.st_mode) ? "directory" : "device"))
        .in_file(path_);
  }
  size_ = size_of_open_file(file_.get());
  map();
}

void MappedFile::unpack() {
  std::error_code failure;
  const std::filesystem::path folder = std::filesystem::temp_directory_path(failure);
  const auto cannot_write = [&](int number) {
    const bool full = number == ENOSPC || number == EDQUOT || number == EFBIG;
    return Error(full ? ErrorCode::kNoSpace : ErrorCode::kBadFile,
                 fmt::format("cannot be unpacked into the temporary folder {}: {}; set TMPDIR to a "
                             "folder with enough space, or unpack the file yourself",
                             folder.string(), std::strerror(number)))
        .in_file(path_);
  };
  std::string name = (folder / "millrace-text-XXXXXX").string();
  const int descriptor = failure ? -1 : ::mkostemp(name.data(), O_CLOEXEC);
  if (descriptor < 0) {
    throw cannot_write(failure ? failure.value() : errno);
  }
  ::unlink(name.c_str());
  file_.reset(::fdopen(descriptor, "w+b"));
  MILLRACE_CHECK(file_ != nullptr);
  GzFile source(path_);
  std::string buffer(std::size_t{1} << 20, '\0');
  while (const std::size_t got = source.read(buffer.data(), buffer.size())) {
    if (std::fwrite(buffer.data(), 1, got, file_.get()) != got || std::fflush(file_.get()) != 0) {
      throw cannot_write(errno);
    }
  }
  source.check_complete();
}

void MappedFile::map() {
  const auto bytes = static_cast<std::size_t>(size_);
  rlimit limit = {};
  if (::getrlimit(RLIMIT_AS, &limit) == 0 && bytes > limit.rlim_cur / 16) {
    return;
  }
  mapping_ = FileMapping(::fileno(file_.get()), size_);
  if (size_ > kMaxResidentBytes) {
    mapping_.disable_read_ahead();
  }
}

void MappedFile::check_size() const {
  if (const int64_t now = size_of_open_file(file_.get()); now < size_) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("the file shrank from {} to {} bytes while in use; do not change data "
                            "during a run",
                            format_count(size_), format_count(now)))
        .in_file(path_);
  }
}

void MappedFile::read(int64_t offset, int64_t count, char* out) const {
  MILLRACE_CHECK(offset >= 0 && count >= 0 && offset <= size_ - count);
  if (!mapping_.bytes().empty()) {
    std::memcpy(out, mapping_.bytes().data() + offset, static_cast<std::size_t>(count));
    if (size_ > kMaxResidentBytes) {
      mapping_.release_pages(offset, count);
    }
    return;
  }
  for (int64_t done = 0; done < count;) {
    const ssize_t got = ::pread(::fileno(file_.get()), out + done,
                                static_cast<std::size_t>(count - done), offset + done);
    if (got > 0) {
      done += got;
    } else if (got == 0 || errno != EINTR) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("cannot read: {}", got == 0 ? "it ends early" : std::strerror(errno)))
          .in_file(path_);
    }
  }
}

}  // namespace millrace::internal
