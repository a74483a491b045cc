#include "millrace/model/kernels/kernel.h"

#include <cstdlib>
#include <string_view>

namespace millrace::kernels {
namespace {

// Returns the sets that the processor has, up to the one that PyTorch's own variable names.
std::vector<InstructionSet> detect_instruction_sets() {
  std::vector<InstructionSet> sets = {InstructionSet::kPortable};
#if defined(__x86_64__)
  const char* variable = std::getenv("ATEN_CPU_CAPABILITY");
  const std::string_view limit = variable == nullptr ? "" : variable;
  if (limit != "default" && __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma")) {
    sets.push_back(InstructionSet::kAvx2);
    if (limit != "avx2" && __builtin_cpu_supports("avx512f") &&
        __builtin_cpu_supports("avx512dq")) {
      sets.push_back(InstructionSet::kAvx512);
    }
  }
#endif
  return sets;
}

}  // namespace

const char* name_of(InstructionSet set) {
  constexpr std::array kNames = {"portable", "avx2", "avx512"};
  return kNames.at(static_cast<std::size_t>(set));
}

const std::vector<InstructionSet>& instruction_sets() {
  static const std::vector<InstructionSet> sets = detect_instruction_sets();
  return sets;
}

}  // namespace millrace::kernels
