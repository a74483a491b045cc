// Writes a file piece by piece, so that it appears whole or not at all.
#pragma once

#include <string>
#include <string_view>

#include "millrace/base/file_writer.h"

namespace millrace {

// The pieces go to `path`.tmp.PID. Without commit(), that file is removed and `path` stays as it
// was. Errors are those of FileWriter.
class AtomicFile {
 public:
  explicit AtomicFile(std::string path);
  ~AtomicFile();
  AtomicFile(const AtomicFile&) = delete;
  AtomicFile& operator=(const AtomicFile&) = delete;

  void append(std::string_view bytes) { file_.append(bytes); }
  // Flushes the file to disk, renames it over `path`, and flushes the folder.
  void commit();

 private:
  std::string path_;
  std::string temporary_;  // empty after commit()
  FileWriter file_;
};

}  // namespace millrace
