#include "millrace/hosts/remote/weight_cache.h"

#include <ATen/ops/from_blob.h>
#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <openssl/evp.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cctype>
#include <chrono>
#include <cstdio>
#include <system_error>
#include <utility>

#include "millrace/base/cache_folder.h"
#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/host_name.h"
#include "millrace/base/secure_random.h"
#include "millrace/base/text.h"
#include "millrace/model/mapped_tensor.h"

namespace millrace::remote {
namespace {

// Ignores a failure to print, because a worker may outlive its ssh connection.
void warn_of_folder(const std::string& problem) {
  const std::string line = fmt::format(
      "millrace: {}; choose another folder with cache=PATH in the host file, or without ssh with "
      "MILLRACE_CACHE\n",
      problem);
  std::fputs(line.c_str(), stderr);
}

namespace fs = std::filesystem;

// Maps the file privately, with a shared lock that lasts as long as the mapping. Undefined if the
// file cannot be read, or has another size.
at::Tensor map_and_lock(const fs::path& path, int64_t size) {
  const int file = ::open(path.c_str(), O_RDONLY | O_CLOEXEC);
  if (file < 0) {
    return {};
  }
  ::flock(file, LOCK_SH | LOCK_NB);  // some file systems have no locks
  const auto length = static_cast<std::size_t>(size);
  void* data = ::lseek(file, 0, SEEK_END) == size
                   ? ::mmap(nullptr, length, PROT_READ | PROT_WRITE, MAP_PRIVATE, file, 0)
                   : MAP_FAILED;
  ::close(file);
  if (data == MAP_FAILED) {
    return {};
  }
  return at::from_blob(
      data, {size}, [length](void* mapping) { ::munmap(mapping, length); },
      at::TensorOptions(at::kByte));
}

}  // namespace

std::string checksum_of(const at::Tensor& tensor) {
  MILLRACE_CHECK(tensor.is_cpu() && tensor.is_contiguous());
  std::array<unsigned char, 32> digest{};
  if (::EVP_Digest(tensor.const_data_ptr(), tensor.nbytes(), digest.data(), nullptr, ::EVP_sha256(),
                   nullptr) != 1) {
    throw Error(ErrorCode::kUnsupported, "OpenSSL cannot compute SHA-256; check its configuration");
  }
  return fmt::format("{:02x}", fmt::join(digest, ""));
}

bool is_checksum(const std::string& text) {
  return std::ssize(text) == kChecksumDigits &&
         std::ranges::all_of(text, [](unsigned char c) { return std::isxdigit(c) != 0; });
}

WeightCache::WeightCache(fs::path folder)
    : folder_(std::move(folder)),
      start_(fs::file_time_type::clock::now() - std::chrono::seconds(1)),
      limit_bytes_(cache_limit_bytes()) {
  if (!folder_.empty()) {
    counted_bytes_ = trim_cache(folder_, limit_bytes_, start_);
  }
}

fs::path WeightCache::file_of(const std::string& checksum) const {
  return folder_ / "weights" / checksum;
}

at::Tensor WeightCache::open(const std::string& checksum, int64_t size) const {
  const at::Tensor bytes = folder_.empty() ? at::Tensor() : map_and_lock(file_of(checksum), size);
  if (!bytes.defined()) {
    return {};
  }
  std::error_code ignored;
  fs::last_write_time(file_of(checksum), fs::file_time_type::clock::now(), ignored);
  const bool is_intact = checksum_of(bytes) == checksum;
  release_pages(bytes);  // all weights together may not fit
  return is_intact ? bytes : at::Tensor();
}

at::Tensor WeightCache::add(const std::string& checksum, const at::Tensor& bytes,
                            bool is_required) {
  if (folder_.empty()) {
    return {};
  }
  const std::lock_guard lock(mutex_);
  const int64_t size = bytes.numel();
  const bool stays = make_room_within_limit(size);
  if (!stays && !is_required) {
    return {};
  }
  if (!make_room_on_disk(size)) {
    warn_if_disk_is_full();
    return {};
  }
  warn_if_memory_backed();
  const fs::path file = file_of(checksum);
  const fs::path draft = file_of(checksum + "." + random_token());
  try {
    make_directories(file.parent_path());
    fs::permissions(file.parent_path(), fs::perms::owner_all);
    write_file_atomically(draft,
                          {static_cast<const char*>(bytes.const_data_ptr()), bytes.nbytes()});
  } catch (const std::exception&) {  // the weight stays in memory, and the next run sends it again
    return {};
  }
  at::Tensor mapped;
  std::error_code error;
  if (stays) {
    // Unlike a rename, a link replaces no file. On NFS, that would end a process that maps it.
    fs::create_hard_link(draft, file, error);
    mapped = error ? open(checksum, size) : map_and_lock(file, size);
    if (!mapped.defined()) {  // the existing file is damaged, or the file system has no links
      fs::rename(draft, file, error);
      mapped = error ? at::Tensor() : map_and_lock(file, size);
    }
    added_bytes_ += size;
  } else {
    mapped = map_and_lock(draft, size);
  }
  fs::remove(draft, error);
  return mapped;
}

bool WeightCache::contains(const std::string& checksum) const {
  std::error_code ignored;
  return !folder_.empty() && fs::exists(file_of(checksum), ignored);
}

bool WeightCache::has_room(int64_t bytes) {
  const std::lock_guard lock(mutex_);
  return !folder_.empty() && counted_bytes_ + added_bytes_ + bytes <= limit_bytes_ &&
         bytes + kSpareDiskBytes <= writable_bytes(folder_) && !is_memory_backed(folder_);
}

bool WeightCache::make_room_on_disk(int64_t bytes) {
  const auto lacking = [&] { return bytes + kSpareDiskBytes - writable_bytes(folder_); };
  if (lacking() > 0) {
    const int64_t held = counted_bytes_ + std::exchange(added_bytes_, 0);
    counted_bytes_ = trim_cache(folder_, held - lacking(), start_);
  }
  return lacking() <= 0;
}

bool WeightCache::make_room_within_limit(int64_t bytes) {
  constexpr int64_t kCountsPerLimit = 64;  // other processes add files too
  const auto fits = [&] { return counted_bytes_ + added_bytes_ + bytes <= limit_bytes_; };
  if (bytes <= limit_bytes_ && (!fits() || added_bytes_ > limit_bytes_ / kCountsPerLimit)) {
    counted_bytes_ = trim_cache(folder_, limit_bytes_ - bytes, start_);
    added_bytes_ = 0;
  }
  return fits();
}

void WeightCache::warn_if_disk_is_full() {
  if (!std::exchange(has_lacked_room_, true)) {
    warn_of_folder(
        fmt::format("{} cannot cache all its weights, so every run sends them again: the disk "
                    "of {} has {} free, and {} stay spare",
                    own_host_name(), folder_.string(),
                    format_bytes(static_cast<double>(writable_bytes(folder_))),
                    format_bytes(static_cast<double>(kSpareDiskBytes))));
  }
}

void WeightCache::warn_if_memory_backed() {
  if (!std::exchange(has_added_, true) && is_memory_backed(folder_)) {
    warn_of_folder(
        fmt::format("the cache folder {} of {} is in memory (tmpfs), so its weights take "
                    "memory that no plan counts",
                    folder_.string(), own_host_name()));
  }
}

}  // namespace millrace::remote
