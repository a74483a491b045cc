#include "millrace/tools/verify/hooks.h"

#include <vector>

namespace millrace {

#define VERIFY_HOOKS(symbol) extern const VerifyHooks symbol;
#include "millrace/methods/registered.def"
#undef VERIFY_HOOKS

VerifyHooks find_verify_hooks(const ResolvedRun& job) {
  const std::vector<VerifyHooks> registered = {
#define VERIFY_HOOKS(symbol) symbol,
#include "millrace/methods/registered.def"
#undef VERIFY_HOOKS
  };
  for (const VerifyHooks& hooks : registered) {
    if (hooks.applies(job)) {
      return hooks;
    }
  }
  return {};
}

}  // namespace millrace
