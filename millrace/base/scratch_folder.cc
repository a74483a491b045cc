#include "millrace/base/scratch_folder.h"

#include <cerrno>
#include <cstdlib>
#include <filesystem>
#include <system_error>

#include "millrace/base/file.h"

namespace millrace {

ScratchFolder::ScratchFolder()
    : path_((std::filesystem::temp_directory_path() / "millrace-XXXXXX").string()) {
  if (::mkdtemp(path_.data()) == nullptr) {
    throw_write_error(path_, errno);
  }
}

ScratchFolder::~ScratchFolder() {
  std::error_code ignored;
  std::filesystem::remove_all(path_, ignored);
}

}  // namespace millrace
