// What [train.out_of_core] changes in profiling and in the division of the cores.
#include <fmt/format.h>

#include <string>

#include "millrace/base/file.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

bool trains_out_of_core(const RunConfig& config) { return config.train.out_of_core.has_value(); }

std::string out_of_core_profile_key(const RunConfig& config, const Workload& /*workload*/) {
  if (!config.train.out_of_core) {
    return "";
  }
  const std::string text = to_json(to_value(*config.train.out_of_core), -1);
  return fmt::format(" out of core {:08x}", crc32_of(text.data(), text.size()));
}

}  // namespace

extern const PreparationHooks out_of_core_preparation = {.has_own_threads = trains_out_of_core,
                                                         .profile_key = out_of_core_profile_key};

}  // namespace millrace
