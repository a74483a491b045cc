// Lists images that are stored in a folder per class, as torchvision's ImageFolder does.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "millrace/tools/readers/internal/labeled_file.h"

namespace millrace::internal {

// The names of the folders in `folder`, sorted, without hidden ones and the output of runs.
std::vector<std::string> subfolders(const std::filesystem::path& folder);

// The PNG and JPEG files at any depth in the subfolders of root/folder, labelled with the
// subfolder's name. Hidden files are ignored; other files that are left out get a line in `notes`.
// Symbolic links are followed. Throws Error(kBadFile) for a folder that cannot be read and, if
// `strict`, for a file in a subfolder that may be an image of another format.
std::vector<LabeledFile> list_class_folders(const std::filesystem::path& root,
                                            const std::string& folder, bool strict,
                                            std::vector<std::string>& notes);

}  // namespace millrace::internal
