// An image file with its label, from a CSV file or a class folder.
#pragma once

#include <algorithm>
#include <cctype>
#include <initializer_list>
#include <string>
#include <string_view>

namespace millrace::internal {

struct LabeledFile {
  std::string path;  // relative to data.path, or absolute
  // Decides the sample's set and place. It contains neither the data's location nor the label.
  std::string name;
  std::string label;
};

// `extensions` are in lower case, with the dot. The file's case does not matter.
inline bool has_extension(std::string_view file,
                          std::initializer_list<std::string_view> extensions) {
  return std::ranges::any_of(extensions, [file](std::string_view extension) {
    return file.size() > extension.size() &&
           std::ranges::equal(file.substr(file.size() - extension.size()), extension,
                              [](unsigned char a, char b) { return std::tolower(a) == b; });
  });
}

inline bool has_image_extension(std::string_view file) {
  return has_extension(file, {".png", ".jpg", ".jpeg", ".jpe", ".jfif"});
}

}  // namespace millrace::internal
