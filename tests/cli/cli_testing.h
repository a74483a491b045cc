// Shared by cli's tests: parsing a command line.
#pragma once

#include <gtest/gtest.h>

#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/cli/common/options.h"
#include "tests/support/files_and_output.h"

namespace millrace::cli {

// What parse() makes of a command line; `status` is -1 where the program would go on.
struct Parsed {
  Options options;
  Printed printed;
};

inline Parsed parsed(std::vector<std::string> words) {
  words.insert(words.begin(), "millrace");
  std::vector<char*> argv;
  for (std::string& word : words) {
    argv.push_back(word.data());
  }
  Parsed result;
  result.printed = printed_by([&] {
    std::optional<int> exit_status;
    result.options = parse(static_cast<int>(argv.size()), argv.data(), exit_status);
    return exit_status.value_or(-1);
  });
  return result;
}

}  // namespace millrace::cli
