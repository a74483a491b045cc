#include "millrace/base/file_mapping.h"

#include <sys/mman.h>

#include <algorithm>
#include <cstddef>
#include <iterator>

namespace millrace {

FileMapping::FileMapping(int descriptor, int64_t size) {
  const auto length = static_cast<std::size_t>(size);
  void* address = ::mmap(nullptr, length, PROT_READ, MAP_PRIVATE, descriptor, 0);
  if (address != MAP_FAILED) {
    owner_.reset(address, [length](void* first) { ::munmap(first, length); });
    bytes_ = {static_cast<char*>(address), length};
  }
}

void FileMapping::release_pages(int64_t offset, int64_t count) const {
  // A page fault also maps its neighbours, up to the bounds of a huge page.
  constexpr int64_t kFaultAroundBytes = 2 << 20;
  const int64_t begin = std::max<int64_t>(0, offset / kFaultAroundBytes - 1) * kFaultAroundBytes;
  const int64_t end = std::min<int64_t>(offset + count + kFaultAroundBytes, std::ssize(bytes_));
  ::madvise(bytes_.data() + begin, static_cast<std::size_t>(end - begin), MADV_DONTNEED);
}

void FileMapping::disable_read_ahead() const {
  ::madvise(bytes_.data(), bytes_.size(), MADV_RANDOM);
}

}  // namespace millrace
