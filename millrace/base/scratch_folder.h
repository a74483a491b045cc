// A new folder in the system's temporary folder, which is removed with this object.
#pragma once

#include <string>

namespace millrace {

class ScratchFolder {
 public:
  ScratchFolder();  // throws as throw_write_error() does
  ~ScratchFolder();
  ScratchFolder(const ScratchFolder&) = delete;
  ScratchFolder& operator=(const ScratchFolder&) = delete;

  std::string file(const std::string& name) const { return path_ + "/" + name; }

 private:
  std::string path_;
};

}  // namespace millrace
