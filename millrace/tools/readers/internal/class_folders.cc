#include "millrace/tools/readers/internal/class_folders.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>
#include <system_error>

#include "millrace/base/error.h"
#include "millrace/base/text.h"

namespace millrace::internal {
namespace {

struct FolderContent {
  std::vector<std::string> folders;
  std::vector<std::string> files;
};

bool is_hidden(const std::string& name) {
  return name.starts_with('.') || name == "__MACOSX" || name == "@eaDir" || name == "Thumbs.db" ||
         name == "desktop.ini" || name == "lost+found";
}

FolderContent content_of(const std::filesystem::path& folder) {
  FolderContent content;
  std::error_code failure;
  for (std::filesystem::directory_iterator entry(folder, failure), end; !failure && entry != end;
       entry.increment(failure)) {
    const std::string name = entry->path().filename().string();
    if (!is_hidden(name)) {
      std::error_code ignored;
      (entry->is_directory(ignored) ? content.folders : content.files).push_back(name);
    }
  }
  if (failure) {
    throw Error(ErrorCode::kBadFile, fmt::format("cannot list the folder: {}", failure.message()))
        .in_file(folder.string());
  }
  std::ranges::sort(content.folders);
  std::ranges::sort(content.files);
  return content;
}

bool is_run_folder(const std::filesystem::path& folder) {
  std::error_code ignored;
  return std::filesystem::exists(folder / ".lock", ignored) ||
         std::filesystem::exists(folder / "plan.json", ignored);
}

// Whether `folder` is a run folder or holds only run folders, as `runs` does. A run that is started
// inside its data creates these, and must find the same classes when it is resumed or evaluated.
bool is_output_of_runs(const std::filesystem::path& folder) {
  const bool is_run = is_run_folder(folder);
  bool holds_runs = false;
  std::error_code failure;
  for (std::filesystem::directory_iterator entry(folder, failure), end; !failure && entry != end;
       entry.increment(failure)) {
    const std::string name = entry->path().filename().string();
    std::error_code ignored;
    const bool is_subfolder = !is_run && !is_hidden(name) && entry->is_directory(ignored);
    if (is_subfolder ? !is_run_folder(entry->path()) : has_image_extension(name)) {
      return false;
    }
    holds_runs = holds_runs || is_subfolder;
  }
  return is_run || holds_runs;
}

FolderContent content_without_runs(const std::filesystem::path& folder) {
  FolderContent content = content_of(folder);
  std::erase_if(content.folders,
                [&folder](const std::string& name) { return is_output_of_runs(folder / name); });
  return content;
}

// Paths relative to `folder`. No folder is entered twice, and `parent` not at all, so that cycles
// of links end.
std::vector<std::string> files_below(const std::filesystem::path& folder,
                                     const std::filesystem::path& parent) {
  std::vector<std::string> files;
  std::error_code ignored;
  std::set<std::filesystem::path> seen = {std::filesystem::canonical(parent, ignored)};
  std::vector<std::filesystem::path> pending = {""};
  while (!pending.empty()) {
    const std::filesystem::path current = pending.back();
    pending.pop_back();
    if (!seen.insert(std::filesystem::canonical(folder / current, ignored)).second) {
      continue;
    }
    const FolderContent content = content_of(folder / current);
    for (const std::string& name : content.files) {
      files.push_back((current / name).string());
    }
    for (const std::string& name : content.folders) {
      pending.push_back(current / name);
    }
  }
  return files;
}

// Notes, annotations and scripts. A file of any other kind may be an image.
bool is_document(const std::string& name) {
  const std::string file = std::filesystem::path(name).filename().string();
  return file == "README" || file == "LICENSE" ||
         has_extension(file,
                       {".txt",  ".md",  ".rst",  ".html", ".json",  ".jsonl", ".xml",
                        ".yaml", ".yml", ".toml", ".ini",  ".csv",   ".tsv",   ".log",
                        ".db",   ".xmp", ".aae",  ".py",   ".ipynb", ".sh",    ":zone.identifier"});
}

}  // namespace

std::vector<std::string> subfolders(const std::filesystem::path& folder) {
  return content_without_runs(folder).folders;
}

std::vector<LabeledFile> list_class_folders(const std::filesystem::path& root,
                                            const std::string& folder, bool strict,
                                            std::vector<std::string>& notes) {
  const FolderContent top = content_without_runs(root / folder);
  std::vector<LabeledFile> images;
  std::vector<std::string> skipped;
  for (const std::string& label : top.folders) {
    const std::filesystem::path class_folder = std::filesystem::path(folder) / label;
    for (const std::string& name : files_below(root / class_folder, root / folder)) {
      const std::string path = (class_folder / name).string();
      if (has_image_extension(name)) {
        images.push_back({path, name, label});
      } else if (strict && !is_document(name)) {
        throw Error(
            ErrorCode::kBadFile,
            "expected an image named .png or .jpg; convert this file and others like it, or "
            "move them out of the class folders")
            .in_file((root / path).string());
      } else {
        skipped.push_back(path);
      }
    }
  }
  for (const std::string& name : top.files) {
    if (has_image_extension(name) || has_extension(name, {".csv", ".tsv"})) {
      skipped.push_back((std::filesystem::path(folder) / name).string());
    }
  }
  if (!skipped.empty()) {
    notes.push_back(
        fmt::format("warning: only PNG and JPEG files in class folders are read; {} other {} "
                    "skipped, such as {}",
                    format_count(std::ssize(skipped)),
                    skipped.size() == 1 ? "file is" : "files are", in_quotes(skipped.front())));
  }
  return images;
}

}  // namespace millrace::internal
