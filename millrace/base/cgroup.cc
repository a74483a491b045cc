#include "millrace/base/cgroup.h"

#include <fmt/format.h>
#include <sys/stat.h>

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <initializer_list>
#include <optional>
#include <string_view>

#include "millrace/base/text.h"

namespace millrace {
namespace {

bool lists_word(const std::string& list, const std::string& word) {
  return std::ranges::count(split(list, ','), word) > 0;
}

// The process's group in a controller's v1 hierarchy. The v2 hierarchy has the controller "".
// A line of the file reads "4:cpu,cpuacct:/a/b".
std::optional<std::string> own_cgroup(const std::string& root, const std::string& controller) {
  std::ifstream file(root + "/proc/self/cgroup");
  for (std::string line; std::getline(file, line);) {
    const std::vector<std::string> fields = split(line, ':');
    if (fields.size() >= 3 && (fields[1] == controller || lists_word(fields[1], controller))) {
      return line.substr(fields[0].size() + fields[1].size() + 2);
    }
  }
  return std::nullopt;
}

// The folders of that group and its ancestors. A line of the file reads
// "40 36 0:36 TOP_GROUP MOUNT_POINT rw - cgroup cgroup rw,memory".
std::vector<std::string> cgroup_folders(const std::string& root, const std::string& controller) {
  const std::optional<std::string> group = own_cgroup(root, controller);
  std::ifstream file(root + "/proc/self/mountinfo");
  for (std::string line; group && std::getline(file, line);) {
    const std::vector<std::string> fields = split(line, ' ');
    constexpr std::size_t kMinFields = 10;
    if (fields.size() < kMinFields) {
      continue;
    }
    const std::string& type = fields[fields.size() - 3];
    const bool matches = controller.empty()
                             ? type == "cgroup2"
                             : type == "cgroup" && lists_word(fields.back(), controller);
    const std::filesystem::path below = std::filesystem::path(*group).lexically_relative(fields[3]);
    if (!matches || below.empty() || *below.begin() == "..") {
      continue;
    }
    std::vector<std::string> folders = {root + fields[4]};
    for (const std::filesystem::path& name : below) {
      if (name != ".") {
        folders.insert(folders.begin(), folders.front() + "/" + name.string());
      }
    }
    return folders;
  }
  return {};
}

// The file's number at this position. 0 if there is none, as for "max".
double number_in_file(const std::string& path, int position = 0) {
  std::ifstream file(path);
  double number = 0;
  for (int i = 0; i <= position; ++i) {
    file >> number;
  }
  return file.fail() ? 0 : number;
}

// The number in `usage_file`, less these entries of the group's memory.stat. Shared memory is not
// among the active and inactive files.
double unreclaimable_bytes(const std::string& folder, const std::string& usage_file,
                           std::initializer_list<std::string_view> reclaimable) {
  std::ifstream file(folder + "/memory.stat");
  if (!file) {
    return 0;
  }
  double used = number_in_file(folder + "/" + usage_file);
  std::string key;
  for (double bytes = 0; file >> key >> bytes;) {
    used -= std::ranges::count(reclaimable, key) > 0 ? bytes : 0;
  }
  return std::max(0.0, used);
}

// A group is named by its inode, because containers see it under different paths.
void add_cgroup_limit(const std::string& folder, double value, std::vector<CgroupLimit>& limits,
                      double used = 0) {
  constexpr double kUnlimited = 1e18;  // v1 writes about 2^63
  struct stat status {};
  if (value > 0 && value < kUnlimited && ::stat(folder.c_str(), &status) == 0) {
    limits.push_back({fmt::format("{}:{}", status.st_dev, status.st_ino), value, used});
  }
}

// Above memory.max a v2 group is killed, and above memory.high it is slowed to a crawl. 0 if it has
// neither limit.
double memory_limit_bytes(const std::string& folder) {
  const double max = number_in_file(folder + "/memory.max");
  const double high = number_in_file(folder + "/memory.high");
  return max > 0 && high > 0 ? std::min(max, high) : std::max(max, high);
}

double quota_in_cores(double quota, double period) { return period > 0 ? quota / period : 0; }

}  // namespace

std::vector<CgroupLimit> cgroup_memory_limits(const std::string& root) {
  std::vector<CgroupLimit> limits;
  for (const std::string& folder : cgroup_folders(root, "")) {
    add_cgroup_limit(folder, memory_limit_bytes(folder), limits,
                     unreclaimable_bytes(folder, "memory.current",
                                         {"active_file", "inactive_file", "slab_reclaimable"}));
  }
  for (const std::string& folder : cgroup_folders(root, "memory")) {
    add_cgroup_limit(folder, number_in_file(folder + "/memory.limit_in_bytes"), limits,
                     unreclaimable_bytes(folder, "memory.usage_in_bytes",
                                         {"total_active_file", "total_inactive_file"}));
  }
  return limits;
}

std::vector<CgroupLimit> cgroup_cpu_limits(const std::string& root) {
  std::vector<CgroupLimit> limits;
  for (const std::string& folder : cgroup_folders(root, "")) {
    const std::string file = folder + "/cpu.max";
    add_cgroup_limit(folder, quota_in_cores(number_in_file(file), number_in_file(file, 1)), limits);
  }
  for (const std::string& folder : cgroup_folders(root, "cpu")) {
    add_cgroup_limit(folder,
                     quota_in_cores(number_in_file(folder + "/cpu.cfs_quota_us"),
                                    number_in_file(folder + "/cpu.cfs_period_us")),
                     limits);
  }
  return limits;
}

}  // namespace millrace
