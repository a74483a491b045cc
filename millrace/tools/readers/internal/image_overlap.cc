#include "millrace/tools/readers/internal/image_overlap.h"

#include <fmt/format.h>
#include <sys/stat.h>

#include <filesystem>
#include <fstream>
#include <functional>
#include <map>
#include <utility>
#include <vector>

#include "millrace/base/text.h"

namespace millrace::internal {
namespace {

class OverlapFinder {
 public:
  explicit OverlapFinder(const ImageSets& sets) : sets_(sets), folder_(sets.folder) {}

  std::optional<std::string> warning() && {
    for (const auto& [bytes, group] : groups_by_size()) {
      compare(group, bytes);
    }
    if (matches_.empty()) {
      return std::nullopt;
    }
    const auto [test, train] = *matches_.begin();
    return fmt::format(
        "warning: the training set contains {}{} of the {} test images, such as {}{}",
        is_complete_ ? "" : "at least ", format_count(std::ssize(matches_)),
        format_count(std::ssize(sets_.test)), test->path,
        test->path == train->path ? "" : fmt::format(" (as {})", train->path));
  }

 private:
  using Inode = std::pair<dev_t, ino_t>;
  using Files = std::vector<std::pair<const ImageSample*, Inode>>;
  struct SizeGroup {
    Files train;
    Files test;
  };

  std::map<int64_t, SizeGroup> groups_by_size() const {
    std::map<int64_t, SizeGroup> groups;
    struct stat status = {};
    for (const ImageSample& sample : sets_.test) {
      if (::stat((folder_ / sample.path).c_str(), &status) == 0) {
        groups[status.st_size].test.emplace_back(&sample, Inode(status.st_dev, status.st_ino));
      }
    }
    for (const ImageSample& sample : sets_.train) {
      if (::stat((folder_ / sample.path).c_str(), &status) == 0 &&
          groups.contains(status.st_size)) {
        groups[status.st_size].train.emplace_back(&sample, Inode(status.st_dev, status.st_ino));
      }
    }
    std::erase_if(groups, [](const auto& entry) { return entry.second.train.empty(); });
    return groups;
  }

  std::optional<std::size_t> content_hash(const ImageSample& sample, int64_t bytes) {
    constexpr int64_t kCostOfOpening = 2048;
    if (bytes + kCostOfOpening > budget_bytes_) {
      is_complete_ = false;
      return std::nullopt;
    }
    budget_bytes_ -= bytes + kCostOfOpening;
    std::string content(bytes, '\0');
    if (!std::ifstream(folder_ / sample.path, std::ios::binary).read(content.data(), bytes)) {
      return std::nullopt;
    }
    return std::hash<std::string>()(content);
  }

  void compare(const SizeGroup& group, int64_t bytes) {
    std::map<Inode, const ImageSample*> by_inode;
    std::map<std::size_t, const ImageSample*> by_content;
    for (const auto& [sample, inode] : group.train) {
      by_inode.emplace(inode, sample);
      if (const auto hash = content_hash(*sample, bytes)) {
        by_content.emplace(*hash, sample);
      }
    }
    for (const auto& [sample, inode] : group.test) {
      if (by_inode.contains(inode)) {
        matches_[sample] = by_inode[inode];
      } else if (const auto hash = content_hash(*sample, bytes);
                 hash && by_content.contains(*hash)) {
        matches_[sample] = by_content[*hash];
      }
    }
  }

  const ImageSets& sets_;
  std::filesystem::path folder_;
  int64_t budget_bytes_ = int64_t{256} << 20;
  bool is_complete_ = true;
  std::map<const ImageSample*, const ImageSample*> matches_;  // test image -> training image
};

}  // namespace

std::optional<std::string> overlap_warning(const ImageSets& sets) {
  return OverlapFinder(sets).warning();
}

}  // namespace millrace::internal
