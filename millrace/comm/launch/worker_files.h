// The files that a host without Millrace needs to run a worker: this program, and the libraries
// that the dynamic loader finds for it. The host has its own C library and GPU driver.
#pragma once

#include <compare>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace millrace {

struct DottedVersion {
  int major = 0;
  int minor = 0;
  auto operator<=>(const DottedVersion&) const = default;
};

// Reads the start of a text such as "2.36" or "2.2.5".
std::optional<DottedVersion> parse_dotted_version(std::string_view text);

struct WorkerFile {
  std::string name;  // under which the loader looks for it
  std::string path;
  int64_t bytes = 0;
  std::string checksum{};  // see WorkerFiles::add_checksum()
};

// The SHA-256 of these bytes, in hexadecimal digits.
using Sha256 = std::function<std::string(std::string_view)>;

struct WorkerVariant {
  bool has_gpu = false;  // libtorch's CUDA libraries are included
  // The host's libstdc++ and libgcc_s serve. Ours often need a newer glibc than all other files.
  bool uses_host_runtime = false;
  auto operator<=>(const WorkerVariant&) const = default;
};

// Whether the text, such as a name or the loader's complaint, mentions libstdc++ or libgcc_s.
bool names_runtime_library(std::string_view text);

class WorkerFiles {
 public:
  // Asks `ldd` about `program`. Throws Error(kUnsupported).
  WorkerFiles(const std::string& program, WorkerVariant variant);

  const std::vector<WorkerFile>& files() const { return files_; }  // the program first
  DottedVersion oldest_glibc() const { return oldest_glibc_; }
  int cuda_version() const;  // the major one that libtorch needs; 0 if it has no CUDA

  // Gives the next file its checksum, which the cache folder remembers. False if all have one.
  bool add_checksum(const Sha256& sha256);
  std::string checksum_of_all(const Sha256& sha256) const;

 private:
  bool is_copied(std::string_view name) const;
  void add(const std::string& name, const std::string& path);
  void add_dependencies(const std::string& path);
  void add_cuda_libraries();

  WorkerVariant variant_;
  std::vector<WorkerFile> files_;
  DottedVersion oldest_glibc_;
};

}  // namespace millrace
