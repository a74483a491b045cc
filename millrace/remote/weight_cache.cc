#include "millrace/remote/weight_cache.h"

#include <ATen/ops/from_file.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <openssl/evp.h>

#include <array>
#include <chrono>
#include <map>
#include <system_error>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/model/mapped_tensor.h"

namespace millrace::remote {
namespace {

namespace fs = std::filesystem;

constexpr std::chrono::days kKeptUnused(30);
constexpr std::uintmax_t kSpareDiskBytes = std::uintmax_t{2} << 30U;

// The oldest first. Another process may delete one at any time.
std::multimap<fs::file_time_type, fs::path> files_by_last_use(const fs::path& folder) {
  std::multimap<fs::file_time_type, fs::path> files;
  std::error_code ignored;
  for (fs::directory_iterator file(folder, ignored), end; file != end; file.increment(ignored)) {
    files.emplace(file->last_write_time(ignored), file->path());
  }
  return files;
}

at::Tensor map_privately(const fs::path& file, int64_t size) {
  return at::from_file(file.string(), false, size, at::TensorOptions(at::kByte));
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

WeightCache::WeightCache(fs::path folder)
    : folder_(std::move(folder)),
      start_(fs::file_time_type::clock::now() - std::chrono::minutes(1)) {
  std::error_code ignored;
  for (const auto& [used, file] : files_by_last_use(folder_)) {
    if (used < start_ - kKeptUnused) {
      fs::remove(file, ignored);
    }
  }
}

at::Tensor WeightCache::open(const std::string& checksum, int64_t size) const {
  const fs::path file = folder_ / checksum;
  std::error_code ignored;
  if (folder_.empty() || fs::file_size(file, ignored) != static_cast<std::uintmax_t>(size)) {
    return {};
  }
  fs::last_write_time(file, fs::file_time_type::clock::now(), ignored);
  try {
    const at::Tensor bytes = map_privately(file, size);
    const bool is_intact = checksum_of(bytes) == checksum;
    release_pages(bytes);  // all weights together may not fit
    return is_intact ? bytes : at::Tensor();
  } catch (const c10::Error&) {  // it is unreadable, or has just been deleted
    return {};
  }
}

at::Tensor WeightCache::add(const std::string& checksum, const at::Tensor& bytes) const {
  if (folder_.empty()) {
    return {};
  }
  try {
    make_directories(folder_);
    fs::permissions(folder_, fs::perms::owner_all);
    if (!make_room(bytes.nbytes())) {
      return {};
    }
    write_file_atomically(folder_ / checksum,
                          {static_cast<const char*>(bytes.const_data_ptr()), bytes.nbytes()});
    return map_privately(folder_ / checksum, bytes.numel());
  } catch (const std::exception&) {  // the weight stays in memory, and the next run sends it again
    return {};
  }
}

bool WeightCache::make_room(std::uintmax_t bytes) const {
  const auto has_room = [&] { return fs::space(folder_).available >= bytes + kSpareDiskBytes; };
  if (has_room()) {
    return true;
  }
  for (const auto& [used, file] : files_by_last_use(folder_)) {
    if (used < start_ && !has_room()) {
      fs::remove(file);
    }
  }
  return has_room();
}

}  // namespace millrace::remote
