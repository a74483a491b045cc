#include "millrace/hosts/remote/shared_file.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <fcntl.h>
#include <fmt/format.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <string>

#include "millrace/base/error.h"

namespace millrace::remote {

SharedFile::SharedFile(int64_t process, int64_t descriptor) {
  // It checks the name before and after opening, so that no other file is ever opened or written.
  const auto is_ours = [](const std::string& link) {
    std::error_code ignored;
    return std::filesystem::read_symlink(link, ignored) == "/memfd:millrace (deleted)";
  };
  const std::string link = fmt::format("/proc/{}/fd/{}", process, descriptor);
  if (is_ours(link)) {
    file_ = Descriptor(::open(link.c_str(), O_RDWR | O_CLOEXEC));
  }
  if (!file_.open() || !is_ours(fmt::format("/proc/self/fd/{}", file_.get()))) {
    throw Error(ErrorCode::kInvalidArgument, "cannot open the script's shared memory " + link);
  }
}

c10::Storage SharedFile::map(int64_t least_bytes) const {
  const int64_t present = ::lseek(file_.get(), 0, SEEK_END);
  const int64_t size = std::max(present, least_bytes);
  if (size == 0) {
    return at::empty({0}, at::kByte).storage();
  }
  void* memory = size > present && ::ftruncate(file_.get(), size) != 0
                     ? MAP_FAILED
                     : ::mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_SHARED, file_.get(), 0);
  if (memory == MAP_FAILED) {
    throw Error(ErrorCode::kOutOfMemory, fmt::format("cannot map {} bytes of shared memory: {}",
                                                     size, std::strerror(errno)));
  }
  const auto unmap = [size](void* start) { ::munmap(start, size); };
  return at::from_blob(memory, {size}, unmap, at::kByte).storage();
}

}  // namespace millrace::remote
