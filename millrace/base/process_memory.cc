#include "millrace/base/process_memory.h"

#include <cstdlib>
#include <fstream>
#include <set>
#include <sstream>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/heap.h"

namespace millrace {

ProcessMemory measure_process_memory() {
  return_freed_memory();
  ProcessMemory memory;
  std::set<std::string> with_code;                        // by inode
  std::vector<std::pair<std::string, int64_t>> mappings;  // inode and resident bytes of the file
  std::ifstream smaps("/proc/self/smaps");
  for (std::string line; std::getline(smaps, line);) {
    const std::size_t space = line.find(' ');
    if (space == std::string::npos || space == 0) {
      continue;
    }
    if (line[space - 1] != ':') {  // a mapping: addresses, permissions, offset, device, inode
      std::string skipped;
      std::string permissions;
      std::string inode;
      std::istringstream(line) >> skipped >> permissions >> skipped >> skipped >> inode;
      mappings.emplace_back(inode, 0);
      if (permissions.find('x') != std::string::npos) {
        with_code.insert(inode);
      }
    } else if (!mappings.empty() && (line.starts_with("Rss:") || line.starts_with("Anonymous:"))) {
      const int64_t bytes = 1024 * std::strtoll(&line[space], nullptr, 10);
      const bool is_anonymous = line.front() == 'A';
      mappings.back().second += is_anonymous ? -bytes : bytes;
      memory.anonymous_bytes += is_anonymous ? bytes : 0;
    }
  }
  for (const auto& [inode, bytes] : mappings) {
    memory.library_bytes += with_code.contains(inode) ? bytes : 0;
  }
  return memory;
}

}  // namespace millrace
