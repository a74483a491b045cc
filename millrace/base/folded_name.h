// Compares names that people spell in several ways: column headers and class labels.
#pragma once

#include <string>
#include <string_view>

namespace millrace {

// A UTF-8 name in lower case, without spaces, punctuation and Latin-1 or combining accents:
// "File Name" and "file_name" both give "filename". Full-width letters become ASCII. Signs and
// decimal points stay, as in "-1.5" and "<=50K".
std::string folded_name(std::string_view name);

}  // namespace millrace
