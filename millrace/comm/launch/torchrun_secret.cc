#include "millrace/comm/launch/torchrun_secret.h"

#include <fmt/format.h>
#include <sys/stat.h>
#include <unistd.h>

#include <filesystem>

#include "millrace/base/file.h"
#include "millrace/base/secure_random.h"

namespace millrace {

std::string torchrun_secret(const std::string& error_file) {
  // torchelastic_XXXX/RUN/attempt_N/LOCAL_RANK/error.json
  const std::filesystem::path folder =
      std::filesystem::path(error_file).parent_path().parent_path().parent_path().parent_path();
  struct stat status = {};
  if (!folder.filename().string().starts_with("torchelastic_") ||
      ::lstat(folder.c_str(), &status) != 0 || status.st_uid != ::geteuid() ||
      (status.st_mode & (S_IRWXG | S_IRWXO)) != 0) {
    return "";
  }
  const std::string shared = folder / "millrace-secret";
  const std::string offered = fmt::format("{}.{}", shared, ::getpid());
  write_file_atomically(offered, random_token());
  std::error_code ignored;
  std::filesystem::create_hard_link(offered, shared, ignored);  // succeeds for one process
  std::filesystem::remove(offered, ignored);
  return std::filesystem::exists(shared, ignored) ? read_file(shared) : "";
}

}  // namespace millrace
