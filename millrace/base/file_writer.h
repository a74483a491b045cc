// Writes a new file piece by piece. Errors are those of throw_write_error (base/file.h).
#pragma once

#include <string>
#include <string_view>

namespace millrace {

class FileWriter {
 public:
  // Creates or empties `path`. Errors name `shown_path`, if it is given.
  explicit FileWriter(const std::string& path, const std::string& shown_path = "");
  ~FileWriter();
  FileWriter(const FileWriter&) = delete;
  FileWriter& operator=(const FileWriter&) = delete;

  void append(std::string_view bytes);
  // Flushes the file to disk and closes it.
  void finish();

 private:
  std::string shown_path_;
  int descriptor_ = -1;
};

}  // namespace millrace
