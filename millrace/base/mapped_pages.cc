#include "millrace/base/mapped_pages.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdint>
#include <vector>

namespace millrace {
namespace {

// Older C libraries lack their names, and older kernels refuse them.
constexpr int kAdviseCold = 20;
constexpr int kAdvisePageOut = 21;
constexpr int kAdvisePopulate = 22;

struct PageRange {
  const char* first = nullptr;
  std::size_t count = 0;

  static std::size_t page_bytes() { return static_cast<std::size_t>(::sysconf(_SC_PAGESIZE)); }
  static std::size_t offset_of(const char* address) {
    return reinterpret_cast<std::uintptr_t>(address) % page_bytes();
  }
  static PageRange around(std::span<const char> bytes) {
    const std::size_t before = offset_of(bytes.data());
    return {bytes.data() - before, (before + bytes.size() + page_bytes() - 1) / page_bytes()};
  }
  static PageRange within(std::span<const char> bytes) {
    const std::size_t skipped =
        std::min(bytes.size(), (page_bytes() - offset_of(bytes.data())) % page_bytes());
    return {bytes.data() + skipped, (bytes.size() - skipped) / page_bytes()};
  }

  PageRange part(std::size_t begin, std::size_t most) const {
    return {first + begin * page_bytes(), std::min(most, count - begin)};
  }
  bool advise(int advice) const {
    return ::madvise(const_cast<char*>(first), count * page_bytes(), advice) == 0;
  }
};

// The entries of /proc/self/pagemap. Empty if the system has none.
std::vector<uint64_t> page_table_entries(PageRange pages) {
  std::vector<uint64_t> entries(pages.count);
  const std::size_t number =
      reinterpret_cast<std::uintptr_t>(pages.first) / PageRange::page_bytes();
  const std::size_t bytes = entries.size() * sizeof(uint64_t);
  const int file = ::open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC);
  if (file < 0) {
    return {};
  }
  const ssize_t read =
      ::pread(file, entries.data(), bytes, static_cast<off_t>(number * sizeof(uint64_t)));
  ::close(file);
  entries.resize(read == static_cast<ssize_t>(bytes) ? pages.count : 0);
  return entries;
}

bool is_resident_file_page(uint64_t entry) {
  constexpr uint64_t kPresentAndOfFile = uint64_t{1} << 63U | uint64_t{1} << 61U;
  return (entry & kPresentAndOfFile) == kPresentAndOfFile;
}

}  // namespace

bool read_pages(std::span<const char> bytes) {
  constexpr std::size_t kPagesAtOnce = 2048;  // the call blocks other threads' mmap
  const PageRange pages = PageRange::around(bytes);
  pages.advise(MADV_HUGEPAGE);  // the kernel then reads and maps 2 MB at a time
  for (std::size_t begin = 0; begin < pages.count; begin += kPagesAtOnce) {
    const PageRange part = pages.part(begin, kPagesAtOnce);
    if (!part.advise(kAdvisePopulate)) {
      if (errno == EFAULT) {
        return false;
      }
      part.advise(MADV_WILLNEED);
    }
  }
  return true;
}

// MADV_DONTNEED would discard what has been written to a private mapping, so the page table decides
// where it applies. MADV_PAGEOUT is always safe, but ignores files that the user may not write.
void drop_clean_pages(std::span<const char> bytes) {
  const PageRange pages = PageRange::within(bytes);
  const std::vector<uint64_t> entries = page_table_entries(pages);
  if (entries.empty()) {
    pages.advise(kAdvisePageOut);
  }
  for (auto end = entries.begin(); end != entries.end();) {
    const auto begin = std::find_if(end, entries.end(), is_resident_file_page);
    end = std::find_if_not(begin, entries.end(), is_resident_file_page);
    const PageRange run = pages.part(static_cast<std::size_t>(begin - entries.begin()),
                                     static_cast<std::size_t>(end - begin));
    run.advise(kAdviseCold);  // the page cache gives these up before the pages that stay mapped
    run.advise(MADV_DONTNEED);
  }
}

}  // namespace millrace
