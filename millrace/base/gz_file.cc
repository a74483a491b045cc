#include "millrace/base/gz_file.h"

#include <fmt/format.h>
#include <zlib.h>

#include <algorithm>
#include <cerrno>
#include <cstring>

#include "millrace/base/error.h"

namespace millrace {

GzFile::GzFile(const std::string& path) : path_(path), file_(gzopen(path.c_str(), "rbe"), gzclose) {
  if (file_ == nullptr) {
    throw Error(ErrorCode::kBadFile, fmt::format("cannot be opened: {}", std::strerror(errno)))
        .in_file(path);
  }
  gzbuffer(file_.get(), 1 << 17);
}

std::size_t GzFile::read(void* out, std::size_t bytes) {
  std::size_t done = 0;
  while (done < bytes) {
    const auto ask = static_cast<unsigned>(std::min<std::size_t>(bytes - done, 1U << 30));
    const int got = gzread(file_.get(), static_cast<char*>(out) + done, ask);
    if (got < 0) {
      int code = Z_OK;
      const char* reason = gzerror(file_.get(), &code);
      if (code == Z_BUF_ERROR) {  // truncated, which check_complete() reports
        break;
      }
      throw Error(ErrorCode::kBadFile,
                  fmt::format("damaged: {}", code == Z_ERRNO ? std::strerror(errno) : reason))
          .in_file(path_);
    }
    if (got == 0) {
      break;
    }
    done += static_cast<std::size_t>(got);
  }
  return done;
}

void GzFile::check_complete() const {
  int code = Z_OK;
  gzerror(file_.get(), &code);
  if (code == Z_BUF_ERROR) {
    throw Error(ErrorCode::kBadFile,
                "truncated: the compressed data ends before its checksum; copy the file again")
        .in_file(path_);
  }
}

}  // namespace millrace
