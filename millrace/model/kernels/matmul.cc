#include "millrace/model/kernels/matmul.h"

#include <algorithm>

#if defined(__x86_64__)
#include <cpuid.h>
#include <sys/syscall.h>
#include <unistd.h>
#endif

namespace millrace::kernels {
namespace {

bool enable_matrix_unit() {
#if defined(__x86_64__)
  constexpr unsigned kAmxFeatures = 1U << 22 | 1U << 24 | 1U << 25;  // bfloat16, registers, bytes
  constexpr int kRequestPermission = 0x1023;                         // ARCH_REQ_XCOMP_PERM
  constexpr int kTileData = 18;                                      // XFEATURE_XTILEDATA
  unsigned unused = 0;
  unsigned features = 0;
  return instruction_sets().back() == InstructionSet::kAvx512 &&
         __get_cpuid_count(7, 0, &unused, &unused, &unused, &features) != 0 &&
         (features & kAmxFeatures) == kAmxFeatures &&
         ::syscall(SYS_arch_prctl, kRequestPermission, kTileData) == 0;
#else
  return false;
#endif
}

}  // namespace

bool has_matrix_unit() {
  static const bool enabled = enable_matrix_unit();
  return enabled;
}

bool pays_for_encoding(const ProductSize& size) {
  constexpr int64_t kLeastSize = 48;
  constexpr int64_t kLeastMultiplications = 1 << 20;
  return std::min({size.rows, size.columns, size.depth}) >= kLeastSize &&
         size.rows * size.columns * size.depth >= kLeastMultiplications;
}

}  // namespace millrace::kernels
