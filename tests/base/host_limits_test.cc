// Limits of control groups, read from files in a temporary folder, and how ranks share memory.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <cmath>
#include <filesystem>
#include <fstream>

#include "millrace/base/cgroup.h"
#include "millrace/base/host_memory.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::IsEmpty;

class HostLimits : public ::testing::Test {
 protected:
  ~HostLimits() override { std::filesystem::remove_all(root_); }

  void write(const std::string& path, const std::string& text) const {
    std::filesystem::create_directories(std::filesystem::path(root_ + path).parent_path());
    std::ofstream(root_ + path) << text << "\n";
  }

  void mount_v2(const std::string& group) const {
    write("/proc/self/cgroup", "0::" + group);
    write("/proc/self/mountinfo",
          "22 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n"
          "30 22 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate");
  }

  static std::vector<double> values(const std::vector<CgroupLimit>& limits) {
    std::vector<double> all;
    for (const CgroupLimit& limit : limits) {
      all.push_back(limit.value);
    }
    return all;
  }

  const std::string root_ = ::testing::TempDir() + "host_limits_" + std::to_string(::getpid());
};

TEST_F(HostLimits, Version2CountsEveryAncestor) {
  mount_v2("/job:1/step/task");
  write("/sys/fs/cgroup/job:1/memory.max", "3000000");
  write("/sys/fs/cgroup/job:1/cpu.max", "250000 100000");
  write("/sys/fs/cgroup/job:1/step/memory.max", "max");
  write("/sys/fs/cgroup/job:1/step/cpu.max", "max 100000");
  write("/sys/fs/cgroup/job:1/step/task/memory.max", "5000000");
  write("/sys/fs/cgroup/other/memory.max", "1000");
  EXPECT_THAT(values(cgroup_memory_limits(root_)), ElementsAre(5e6, 3e6));
  EXPECT_THAT(values(cgroup_cpu_limits(root_)), ElementsAre(2.5));
  EXPECT_EQ(host_memory_bytes(root_), 3e6);
}

TEST_F(HostLimits, Version2TakesTheLesserOfMaxAndHigh) {
  const auto limits_with = [&](const std::string& max, const std::string& high) {
    write("/sys/fs/cgroup/job/memory.max", max);
    write("/sys/fs/cgroup/job/memory.high", high);
    return values(cgroup_memory_limits(root_));
  };
  mount_v2("/job/task");
  EXPECT_THAT(limits_with("5000000", "3000000"), ElementsAre(3e6));
  EXPECT_THAT(limits_with("2000000", "3000000"), ElementsAre(2e6));
  EXPECT_THAT(limits_with("max", "3000000"), ElementsAre(3e6));
  EXPECT_THAT(limits_with("5000000", "max"), ElementsAre(5e6));
  EXPECT_THAT(limits_with("max", "max"), IsEmpty());
}

TEST_F(HostLimits, Version1InAContainerThatSeesOnlyItsOwnGroup) {
  write("/proc/self/cgroup", "5:cpuset:/\n4:memory:/docker/c/job\n3:cpu,cpuacct:/docker/c\n0::/");
  write("/proc/self/mountinfo",
        "37 36 0:33 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n"
        "38 36 0:34 /docker/c /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu,cpuacct\n"
        "39 36 0:36 /docker/d /elsewhere rw - cgroup cgroup rw,memory\n"
        "40 36 0:36 /docker/c /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory");
  write("/elsewhere/memory.limit_in_bytes", "1000");
  write("/sys/fs/cgroup/memory/memory.limit_in_bytes", "4000000");
  write("/sys/fs/cgroup/memory/job/memory.limit_in_bytes", "9223372036854771712");
  write("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", "50000");
  write("/sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000");
  EXPECT_THAT(values(cgroup_memory_limits(root_)), ElementsAre(4e6));
  EXPECT_THAT(values(cgroup_cpu_limits(root_)), ElementsAre(0.5));
  write("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", "-1");
  EXPECT_THAT(cgroup_cpu_limits(root_), IsEmpty());
}

TEST_F(HostLimits, MissingAndDamagedFilesAreNoLimit) {
  EXPECT_THAT(cgroup_memory_limits(root_), IsEmpty());
  mount_v2("/");
  write("/sys/fs/cgroup/memory.max", "");
  write("/sys/fs/cgroup/cpu.max", "100000");
  EXPECT_THAT(cgroup_cpu_limits(root_), IsEmpty());
  EXPECT_EQ(host_memory_bytes(root_), ::sysconf(_SC_PHYS_PAGES) * ::sysconf(_SC_PAGESIZE));
}

TEST_F(HostLimits, TasksShareTheirJobsLimitLessWhatTheyHold) {
  const auto page = static_cast<double>(::sysconf(_SC_PAGESIZE));
  write("/proc/self/statm", "900 50 40 1 0 30 0");  // ten anonymous pages
  write("/sys/fs/cgroup/job/memory.max", "9000000");
  write("/sys/fs/cgroup/job/b/memory.max", "2000000");
  mount_v2("/job/a");
  const std::vector<MemoryPool> a = host_memory_pools(2, root_);
  mount_v2("/job/b");
  const std::vector<MemoryPool> b = host_memory_pools(1, root_);
  const double of_job = std::floor((9e6 - 20 * page) / 3);
  EXPECT_THAT(memory_shares({a, a, b}), ElementsAre(of_job, of_job, 2e6 - 10 * page));
}

TEST_F(HostLimits, AVersion2GroupsUseCountsOnceAndWithoutItsFileCache) {
  mount_v2("/job");
  write("/proc/self/statm", "900 50 40 1 0 30 0");
  write("/sys/fs/cgroup/job/memory.max", "9000000");
  write("/sys/fs/cgroup/job/memory.current", "8000000");
  write("/sys/fs/cgroup/job/memory.stat",
        "anon 2000000\nfile 5500000\nshmem 1000000\ninactive_file 4000000\nactive_file 500000\n"
        "slab_reclaimable 500000");
  const std::vector<MemoryPool> pools = host_memory_pools(2, root_);
  EXPECT_THAT(memory_shares({pools, pools}), ElementsAre(3e6, 3e6));
  EXPECT_EQ(host_memory_bytes(root_), 9e6);
}

TEST_F(HostLimits, AVersion1GroupsUseIncludesItsSubgroups) {
  write("/proc/self/cgroup", "4:memory:/");
  write("/proc/self/mountinfo", "40 36 0:36 / /memory rw - cgroup cgroup rw,memory");
  write("/memory/memory.limit_in_bytes", "9000000");
  write("/memory/memory.usage_in_bytes", "8000000");
  write("/memory/memory.stat",
        "inactive_file 1000\ntotal_inactive_file 3000000\ntotal_active_file 1000000");
  EXPECT_THAT(memory_shares({host_memory_pools(1, root_)}), ElementsAre(5e6));
}

TEST(MemoryShares, EachHostDividesItsOwnMemoryAmongItsOwnRanks) {
  const std::vector<MemoryPool> large = {{"large", 1000, 20}};
  const std::vector<MemoryPool> small = {{"small", 300, 20}};
  const std::vector<MemoryPool> full = {{"full", 10, 20}};
  EXPECT_THAT(memory_shares({large, large, small, full}), ElementsAre(480, 480, 280, 1));
}

}  // namespace
}  // namespace millrace
