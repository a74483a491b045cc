// torchrun gives its processes no secret. Those of one host share one through a file in the private
// temporary folder that torchrun makes for each job.
#pragma once

#include <string>

namespace millrace {

// `error_file` is the value of TORCHELASTIC_ERROR_FILE. The first caller creates the secret. Empty
// if the folder is not private or the user chose it, because logs get copied. Throws what
// read_file() and write_file_atomically() throw.
std::string torchrun_secret(const std::string& error_file);

}  // namespace millrace
