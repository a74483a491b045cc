#include "millrace/cli/profile_source.h"

#include <fmt/format.h>

#include <filesystem>
#include <system_error>

#include "millrace/base/error.h"
#include "millrace/base/shell.h"
#include "millrace/core/report/run_folder.h"

namespace millrace::cli {

Profile read_profile_argument(const std::string& path) {
  std::error_code ignored;
  const bool is_folder = std::filesystem::is_directory(path, ignored);
  const Document document =
      read_document(is_folder ? (std::filesystem::path(path) / kProfileFile).string() : path);
  const Value* model = document.root.find("model");
  const bool is_artifact = document.root.find("artifact") != nullptr;
  if (!is_artifact && model != nullptr && model->kind == Value::Kind::kObject) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("expected a profile, found a run configuration; `{}` writes its profile.json",
                    shell_command({"millrace", "profile", path_argument(path)})))
        .in_file(path);
  }
  if (!is_artifact && model == nullptr) {
    throw Error(ErrorCode::kInvalidArgument,
                "expected a profile from `millrace profile`, or a run folder")
        .in_file(path)
        .at_key("artifact");
  }
  return profile_from(document);
}

}  // namespace millrace::cli
