// Temporary folders, and what a call prints on the two streams.
#pragma once

#include <gtest/gtest.h>
#include <stdlib.h>  // mkdtemp
#include <unistd.h>

#include <filesystem>
#include <string>

#include "millrace/base/document.h"
#include "millrace/base/file.h"

namespace millrace {

class TemporaryFolder {
 public:
  TemporaryFolder() {
    std::string name = ::testing::TempDir() + "/millrace_cli_XXXXXX";
    EXPECT_NE(::mkdtemp(name.data()), nullptr) << name;
    path_ = name;
  }
  ~TemporaryFolder() { std::filesystem::remove_all(path_); }
  TemporaryFolder(const TemporaryFolder&) = delete;
  TemporaryFolder& operator=(const TemporaryFolder&) = delete;

  std::string path(const std::string& file = "") const { return path_ + "/" + file; }
  std::string write(const std::string& file, const std::string& content) const {
    write_file_atomically(path(file), content);
    return path(file);
  }

 private:
  std::string path_;
};

struct Printed {
  std::string out;
  std::string err;
  int status = 0;
};

template <typename Call>
Printed printed_by(const Call& call) {
  ::testing::internal::CaptureStdout();
  ::testing::internal::CaptureStderr();
  Printed printed;
  printed.status = call();
  printed.out = ::testing::internal::GetCapturedStdout();
  printed.err = ::testing::internal::GetCapturedStderr();
  return printed;
}

}  // namespace millrace
