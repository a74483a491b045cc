#include "millrace/base/file_mapping.h"

#include <gtest/gtest.h>

#include <cerrno>
#include <cstdio>
#include <string>

namespace millrace {
namespace {

TEST(FileMapping, ACopyStaysReadableAfterTheFileIsClosedAndItsPagesAreReleased) {
  std::FILE* file = std::tmpfile();
  ASSERT_NE(file, nullptr);
  std::fputs("abcdef", file);
  std::fflush(file);
  FileMapping original(::fileno(file), 4);
  std::fclose(file);
  const FileMapping copy = original;
  original = FileMapping();
  copy.release_pages(1, 2);
  EXPECT_EQ(std::string(copy.bytes().begin(), copy.bytes().end()), "abcd");
}

TEST(FileMapping, AFailureLeavesItEmptyAndSetsErrno) {
  const FileMapping mapping(-1, 4);
  EXPECT_EQ(errno, EBADF);
  EXPECT_TRUE(mapping.bytes().empty());
}

}  // namespace
}  // namespace millrace
