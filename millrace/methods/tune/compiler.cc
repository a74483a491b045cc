#include "millrace/methods/tune/compiler.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <fmt/format.h>
#include <spawn.h>
#include <sys/wait.h>
#include <unistd.h>

#include <chrono>
#include <csignal>
#include <fstream>
#include <memory>
#include <system_error>
#include <thread>

#include "millrace/base/clock.h"
#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/base/text.h"

namespace millrace::tune {
namespace {

// The instructions are those of the precompiled kernels. With -march=native, code could fail on
// another processor of the same name that shares the cache.
std::vector<std::string> compiler_flags(kernels::InstructionSet set) {
  std::vector<std::string> flags = {"-std=c++17", "-O2",   "-ffp-contract=fast", "-pipe",
                                    "-shared",    "-fPIC", "-nostdlib"};
  if (set == kernels::InstructionSet::kAvx2) {
    flags.insert(flags.end(), {"-mavx2", "-mfma"});
  } else if (set == kernels::InstructionSet::kAvx512) {
    flags.insert(flags.end(), {"-mavx512f", "-mavx512dq", "-mfma"});
  }
  return flags;
}

// In a process group of its own, which includes its assembler and linker. Unlike fork, posix_spawn
// leaves no page faults behind that would disturb the next timing.
pid_t start_compiler(std::vector<std::string> words, const std::string& log) {
  std::vector<char*> argv;
  for (std::string& word : words) {
    argv.push_back(word.data());
  }
  argv.push_back(nullptr);
  posix_spawn_file_actions_t actions;
  ::posix_spawn_file_actions_init(&actions);
  ::posix_spawn_file_actions_addopen(&actions, STDIN_FILENO, "/dev/null", O_RDONLY, 0);
  ::posix_spawn_file_actions_addopen(&actions, STDOUT_FILENO, log.c_str(), O_WRONLY | O_CREAT,
                                     0600);
  ::posix_spawn_file_actions_adddup2(&actions, STDOUT_FILENO, STDERR_FILENO);
  posix_spawnattr_t attributes;
  ::posix_spawnattr_init(&attributes);
  ::posix_spawnattr_setflags(&attributes, POSIX_SPAWN_SETPGROUP);
  pid_t pid = 0;
  const int failure = ::posix_spawnp(&pid, argv[0], &actions, &attributes, argv.data(), environ);
  ::posix_spawnattr_destroy(&attributes);
  ::posix_spawn_file_actions_destroy(&actions);
  if (failure != 0) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("cannot start the C++ compiler {}: {}; install g++ or clang++, or name "
                            "one in CXX",
                            in_quotes(words[0]), std::generic_category().message(failure)));
  }
  return pid;
}

// The first line with an error, or else the first.
std::string compiler_complaint(const std::string& log) {
  std::ifstream file(log);
  std::string first;
  for (std::string line; std::getline(file, line);) {
    if (line.find("error") != std::string::npos) {
      return line;
    }
    first = first.empty() ? line : first;
  }
  return first.empty() ? "it printed nothing" : first;
}

void await_compiler(pid_t pid, const CompilerCommand& compiler, const std::string& log) {
  const std::string name = in_quotes(compiler.words[0]);
  const double deadline_s = monotonic_s() + compiler.timeout_s;
  int status = 0;
  while (::waitpid(pid, &status, WNOHANG) == 0) {
    if (monotonic_s() > deadline_s) {
      ::kill(-pid, SIGKILL);
      ::waitpid(pid, nullptr, 0);
      throw Error(ErrorCode::kTimeout, fmt::format("the C++ compiler {} did not finish within {}",
                                                   name, format_seconds(compiler.timeout_s)));
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(2));
  }
  if (status != 0) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("the C++ compiler {} failed: {}", name, compiler_complaint(log)));
  }
}

void copy_for_generated_code(const float* from, int64_t row_stride, int64_t column_stride,
                             int64_t rows, int64_t columns, float* to, int64_t to_stride) {
  kernels::copy_into_rows({from, row_stride, column_stride}, rows, columns, to, to_stride);
}

struct alignas(64) ScratchLine {
  static constexpr int64_t kFloats = 16;
  float values[kFloats];
};

}  // namespace

GeneratedKernel compile_kernel(const KernelSource& source, const CompilerCommand& compiler) {
  const ScratchFolder folder;
  const std::string input = folder.file("kernel.cc");
  const std::string output = folder.file("kernel.so");
  if (!(std::ofstream(input) << source.text << std::flush)) {
    throw_write_error(input, errno);
  }
  std::vector<std::string> words = compiler.words;
  const std::vector<std::string> flags = compiler_flags(source.set);
  words.insert(words.end(), flags.begin(), flags.end());
  words.insert(words.end(), {input, "-o", output});
  await_compiler(start_compiler(words, folder.file("log")), compiler, folder.file("log"));
  return {source, read_file(output), load_kernel(output, source)};
}

kernels::CompiledKernel load_kernel(const std::string& path, const KernelSource& source) {
  void* handle = ::dlopen(path.c_str(), RTLD_NOW | RTLD_LOCAL);
  if (handle == nullptr) {
    throw Error(ErrorCode::kBadFile, fmt::format("cannot load a compiled kernel: {}", ::dlerror()));
  }
  const std::shared_ptr<void> library(handle, &::dlclose);  // shared by the copies of `run`
  auto* function = reinterpret_cast<GeneratedFunction*>(::dlsym(handle, kGeneratedSymbol));
  if (function == nullptr) {
    throw Error(ErrorCode::kBadFile, "the library holds no kernel").in_file(path);
  }
  const auto lines = static_cast<std::size_t>(source.scratch_floats / ScratchLine::kFloats + 1);
  return {source.work, [library, function, lines](const kernels::CompiledOperands& operands,
                                                  kernels::WorkRange range) {
            const auto scratch = std::make_unique_for_overwrite<ScratchLine[]>(lines);
            function(operands, range.first, range.end(), scratch[0].values,
                     &copy_for_generated_code);
          }};
}

}  // namespace millrace::tune
