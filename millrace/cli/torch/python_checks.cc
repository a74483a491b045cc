#include "millrace/cli/torch/python_checks.h"

#include <fmt/format.h>
#include <sys/wait.h>

#include <array>
#include <cstdio>
#include <cstdlib>
#include <string>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/environment.h"

namespace millrace::cli {
namespace {

// The script prints its finding as the last line, and ends itself at a deadline.
std::string run_python_check(const char* name, const std::string& device) {
  // Python would import from the current folder first.
  const std::string command = fmt::format("cd / && exec \"${}\" -m millrace._self_test {} {}",
                                          kInterpreterVariable, name, device);
  // NOLINTNEXTLINE(bugprone-command-processor,cert-env33-c): both arguments are checked names
  FILE* script = ::popen(command.c_str(), "r");
  if (script == nullptr) {
    throw Error(ErrorCode::kInternal, "cannot start Python");
  }
  std::string finding;
  std::array<char, 4096> line{};
  while (std::fgets(line.data(), static_cast<int>(line.size()), script) != nullptr) {
    finding = trim(line.data());
  }
  const int status = ::pclose(script);
  if (WIFSIGNALED(status)) {
    finding = fmt::format("Python ended with signal {}", WTERMSIG(status));
  }
  if (status != 0 || finding.empty()) {
    throw Error(ErrorCode::kInternal, finding.empty() ? "Python ended without a result" : finding);
  }
  return finding;
}

SelfTestCheck python_check(const char* name, int processes = 1, bool needs_device = false) {
  return {.name = name,
          .run = [name](const std::string& device,
                        World* /*world*/) { return run_python_check(name, device); },
          .processes = processes,
          .needs_device = needs_device,
          .needs_python = true};
}

}  // namespace

std::vector<SelfTestCheck> python_checks() {
  return {python_check("libraries"),
          python_check("converted"),
          python_check("converted-processes", 2),
          python_check("converted-dropout"),
          python_check("parallelize"),
          python_check("parallelize-devices", 2, /*needs_device=*/true),
          python_check("parallelize-hosts", 2),
          python_check("parallelize-torchrun", 2),
          python_check("module-memory", 1, /*needs_device=*/true),
          python_check("readme-script"),
          python_check("lora"),
          python_check("speed")};
}

bool has_python_package() { return std::getenv(kInterpreterVariable) != nullptr; }

}  // namespace millrace::cli
