// The limits that Linux control groups (v1 and v2) put on this process. Any thread.
#pragma once

#include <string>
#include <vector>

namespace millrace {

struct CgroupLimit {
  std::string group;  // equal for all processes of a machine that share this limit
  double value = 0;
  // Of a memory limit: the bytes that all of the group's processes hold, without what the kernel
  // can reclaim, such as the file cache. 0 if it does not say.
  double used = 0;
};

// The limits of the process's own group and of its visible ancestors, innermost first. Groups
// without a limit and files that cannot be read are left out. `root` is prepended to all paths.
std::vector<CgroupLimit> cgroup_memory_limits(const std::string& root = "");  // bytes
std::vector<CgroupLimit> cgroup_cpu_limits(const std::string& root = "");     // cores

}  // namespace millrace
