#include "millrace/comm/launch/worker_files.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <poll.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <charconv>
#include <filesystem>
#include <memory>
#include <set>
#include <system_error>

#include "millrace/base/clock.h"
#include "millrace/base/descriptor.h"
#include "millrace/base/environment.h"
#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/file_mapping.h"
#include "millrace/comm/launch/remote_shell.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;

constexpr auto kHostLibraries = std::to_array<std::string_view>(
    {"ld-linux", "libc.so", "libm.so", "libmvec.so", "libdl.so", "libpthread.so", "librt.so",
     "libutil.so", "libresolv.so", "libanl.so", "libcuda.so", "libnvidia-"});
// Those that are loaded on demand, beside libtorch and beside its CUDA dependencies.
constexpr auto kCudaModules = std::to_array<std::string_view>(
    {"libtorch_cuda.so", "libtorch_cuda_linalg.so", "libcaffe2_nvrtc.so"});
constexpr auto kCudaPlugins =
    std::to_array<std::string_view>({"libcudnn", "libnvrtc", "libnvJitLink"});
constexpr std::string_view kCudaRuntime = "libcudart.so.";

template <typename Prefixes>
bool has_prefix_among(std::string_view name, const Prefixes& prefixes) {
  return std::ranges::any_of(prefixes,
                             [name](std::string_view each) { return name.starts_with(each); });
}

std::vector<std::string> ldd_lines(const std::string& path) {
  constexpr double kLongestS = 60;
  constexpr int kLookMs = 5;
  CapturedCommand ldd({"sh", "-c", R"(exec ldd -v "$0")", path}, {"LD_PRELOAD=", "LC_ALL=C"});
  for (const double start_s = monotonic_s();
       !ldd.has_ended() && monotonic_s() - start_s < kLongestS;) {
    ::poll(nullptr, 0, kLookMs);
  }
  if (!ldd.has_succeeded()) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("ldd cannot list the libraries of {}{}", path,
                            in_parentheses(ldd.lines().empty() ? "" : ldd.lines().back())));
  }
  return ldd.lines();
}

std::string checksum_of_file(const WorkerFile& file, const Sha256& sha256) {
  const Descriptor descriptor(::open(file.path.c_str(), O_RDONLY | O_CLOEXEC));
  const FileMapping mapping(descriptor.get(), file.bytes);
  if (mapping.bytes().empty()) {
    throw Error(ErrorCode::kBadFile, "cannot read: " + std::generic_category().message(errno))
        .in_file(file.path);
  }
  return sha256({mapping.bytes().data(), mapping.bytes().size()});
}

// Reading all of CUDA's libraries would delay every start by many seconds.
std::string remembered_checksum(const WorkerFile& file, const Sha256& sha256) {
  constexpr std::size_t kDigits = 64;
  std::error_code ignored;
  const auto modified = fs::last_write_time(file.path, ignored).time_since_epoch().count();
  const std::string cache = default_cache_dir();
  const std::string memo = fmt::format(
      "{}/checksums/{}", cache, sha256(fmt::format("{} {} {}", file.path, file.bytes, modified)));
  if (!cache.empty() && fs::file_size(memo, ignored) == kDigits) {
    return read_file(memo);
  }
  std::string checksum = checksum_of_file(file, sha256);
  if (!cache.empty()) {
    try {
      make_directories(cache + "/checksums");
      write_file_atomically(memo, checksum);
    } catch (const Error&) {
      return checksum;  // the next run computes it again
    }
  }
  return checksum;
}

}  // namespace

std::optional<DottedVersion> parse_dotted_version(std::string_view text) {
  DottedVersion version;
  const char* end = std::to_address(text.end());
  const auto [dot, error] = std::from_chars(std::to_address(text.begin()), end, version.major);
  if (error != std::errc() || dot == end || *dot != '.' ||
      std::from_chars(dot + 1, end, version.minor).ec != std::errc()) {
    return std::nullopt;
  }
  return version;
}

bool names_runtime_library(std::string_view text) {
  return text.find("libstdc++.so") != std::string::npos ||
         text.find("libgcc_s.so") != std::string::npos;
}

WorkerFiles::WorkerFiles(const std::string& program, WorkerVariant variant) : variant_(variant) {
  add("millrace-torch", program);
  add_dependencies(program);
  if (variant.has_gpu) {
    add_cuda_libraries();
  }
}

bool WorkerFiles::is_copied(std::string_view name) const {
  return !has_prefix_among(name, kHostLibraries) &&
         !(variant_.uses_host_runtime && names_runtime_library(name));
}

void WorkerFiles::add(const std::string& name, const std::string& path) {
  std::error_code error;
  const auto bytes = static_cast<int64_t>(fs::file_size(path, error));
  if (!error && is_copied(name) && std::ranges::count(files_, name, &WorkerFile::name) == 0) {
    files_.push_back({name, path, bytes});
  }
}

// ldd prints "NAME => PATH (ADDRESS)" for each library. Then it prints "PATH:" for each file,
// followed by the versions that this needs, such as "libc.so.6 (GLIBC_2.34) => PATH".
void WorkerFiles::add_dependencies(const std::string& path) {
  constexpr std::string_view kArrow = " => ";
  constexpr std::string_view kGlibc = " (GLIBC_";
  bool counts_versions = false;  // of the file whose list follows
  for (const std::string& line : ldd_lines(path)) {
    const std::size_t arrow = line.find(kArrow);
    const std::size_t address = line.rfind(" (0x");
    const std::size_t version = line.find(kGlibc);
    if (arrow != std::string::npos && address != std::string::npos && address > arrow) {
      const std::size_t begin = arrow + kArrow.size();
      add(line.substr(0, arrow), line.substr(begin, address - begin));
    } else if (line.ends_with(':')) {
      counts_versions = is_copied(fs::path(line).filename().string());
    } else if (counts_versions && version != std::string::npos) {
      const auto needed =
          parse_dotted_version(std::string_view(line).substr(version + kGlibc.size()));
      oldest_glibc_ = std::max(oldest_glibc_, needed.value_or(DottedVersion()));
    }
  }
}

void WorkerFiles::add_cuda_libraries() {
  const auto torch = std::ranges::find(files_, "libtorch_cpu.so", &WorkerFile::name);
  const fs::path torch_folder = torch == files_.end() ? "" : fs::path(torch->path).parent_path();
  std::error_code ignored;
  for (const std::string_view name : kCudaModules) {
    if (const fs::path path = torch_folder / name; fs::exists(path, ignored)) {
      add(std::string(name), path);
      add_dependencies(path);
    }
  }
  std::set<fs::path> plugins;
  for (const WorkerFile& file : files_) {
    if (has_prefix_among(file.name, kCudaPlugins)) {
      const fs::directory_iterator beside(fs::path(file.path).parent_path(), ignored);
      plugins.insert(fs::begin(beside), fs::end(beside));
    }
  }
  for (const fs::path& path : plugins) {
    const std::string name = path.filename();
    if (has_prefix_among(name, kCudaPlugins) && name.find(".so.") != std::string::npos &&
        name.find(".alt.") == std::string::npos) {
      add(name, path);
    }
  }
}

int WorkerFiles::cuda_version() const {
  int version = 0;
  for (const WorkerFile& file : files_) {
    if (file.name.starts_with(kCudaRuntime)) {
      std::from_chars(file.name.data() + kCudaRuntime.size(), file.name.data() + file.name.size(),
                      version);
    }
  }
  return version;
}

bool WorkerFiles::add_checksum(const Sha256& sha256) {
  const auto next = std::ranges::find(files_, "", &WorkerFile::checksum);
  if (next == files_.end()) {
    return false;
  }
  next->checksum = remembered_checksum(*next, sha256);
  return true;
}

std::string WorkerFiles::checksum_of_all(const Sha256& sha256) const {
  std::string list;
  for (const WorkerFile& file : files_) {
    list += fmt::format("{} {}\n", file.checksum, file.name);
  }
  return sha256(list);
}

}  // namespace millrace
