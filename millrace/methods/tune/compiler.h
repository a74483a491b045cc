// Compiles a generated source with the machine's C++ compiler, and loads the result.
#pragma once

#include <string>
#include <vector>

#include "millrace/methods/tune/kernel_source.h"

namespace millrace::tune {

struct CompilerCommand {
  std::vector<std::string> words{"c++"};  // the first is looked for in PATH; no shell reads them
  double timeout_s = 60;
};

struct GeneratedKernel {
  KernelSource source;
  std::string library;  // the bytes of the shared library
  kernels::CompiledKernel kernel;
};

// Throws Error(kUnsupported) if the compiler cannot be started or fails, Error(kTimeout) after
// killing it at the deadline, and as load_kernel() does.
GeneratedKernel compile_kernel(const KernelSource& source, const CompilerCommand& compiler);

// Loading runs the library's code, so the caller must know that it was compiled from `source`. It
// stays loaded while a copy of the result lives. Throws Error(kBadFile).
kernels::CompiledKernel load_kernel(const std::string& path, const KernelSource& source);

}  // namespace millrace::tune
