#include "millrace/base/paths.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cctype>
#include <filesystem>
#include <system_error>

#include "millrace/base/error.h"

namespace millrace {
namespace {

constexpr std::array kFormatSuffixes = {
    ".arrow", ".bmp",     ".bz2",         ".ckpt",   ".csv",    ".docx", ".feather", ".gguf",
    ".gif",   ".gz",      ".h5",          ".hdf5",   ".htm",    ".html", ".jpeg",    ".jpg",
    ".json",  ".jsonl",   ".keras",       ".mat",    ".md",     ".npy",  ".npz",     ".ods",
    ".onnx",  ".parquet", ".pb",          ".pdf",    ".pickle", ".pkl",  ".png",     ".pt",
    ".pth",   ".py",      ".safetensors", ".sbatch", ".sched",  ".sh",   ".slurm",   ".svg",
    ".tar",   ".tflite",  ".tgz",         ".tif",    ".tiff",   ".toml", ".tsv",     ".webp",
    ".xls",   ".xlsx",    ".xml",         ".xz",     ".yaml",   ".yml",  ".zip",     ".zst"};

bool lies_below(std::filesystem::path path, const std::string& folder) {
  std::error_code ignored;
  while (path.has_relative_path()) {
    path = path.parent_path();
    if (std::filesystem::equivalent(path, folder, ignored)) {
      return true;
    }
  }
  return false;
}

}  // namespace

bool has_suffix(std::string_view path, std::string_view suffix) {
  return path.size() >= suffix.size() && std::equal(suffix.rbegin(), suffix.rend(), path.rbegin(),
                                                    [](unsigned char a, unsigned char b) {
                                                      return std::tolower(a) == std::tolower(b);
                                                    });
}

void check_not_an_input(const std::string& output, const std::vector<std::string>& inputs) {
  namespace fs = std::filesystem;
  std::error_code ignored;
  // This also resolves `new/../input`, for a command that creates the output's folders.
  const fs::path target = fs::weakly_canonical(fs::absolute(output, ignored), ignored);
  const bool is_file = fs::is_regular_file(target, ignored);
  if (output.empty() || (!is_file && !fs::is_directory(target, ignored))) {
    return;
  }
  // Where the name itself is, which differs from the target for a symbolic link.
  const fs::path entry =
      fs::weakly_canonical(fs::absolute(output, ignored).parent_path(), ignored) /
      target.filename();
  for (const std::string& input : inputs) {
    const bool same = fs::equivalent(target, input, ignored);
    if (same || (is_file && (lies_below(target, input) || lies_below(entry, input)))) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("the output would overwrite {}the input {}; choose another name",
                              same ? "" : "a file of ", input))
          .in_file(output);
    }
  }
}

std::optional<std::string> misleading_name(const std::string& path, std::string_view content,
                                           const std::vector<std::string>& suffixes) {
  const auto ends_path = [&](std::string_view suffix) { return has_suffix(path, suffix); };
  const auto found = std::ranges::find_if(kFormatSuffixes, ends_path);
  if (found == kFormatSuffixes.end() || std::ranges::any_of(suffixes, ends_path)) {
    return std::nullopt;
  }
  return fmt::format("{} is written as {}, although its name ends in {}; the usual suffix is {}",
                     path, content, *found, suffixes.at(0));
}

}  // namespace millrace
