#include "millrace/planning/config/hooks.h"

namespace millrace {

#define CONFIG_HOOKS(symbol) extern const ConfigHooks symbol;
#include "millrace/methods/registered.def"
#undef CONFIG_HOOKS

const std::vector<ConfigHooks>& config_hooks() {
  static const std::vector<ConfigHooks> all = {
#define CONFIG_HOOKS(symbol) symbol,
#include "millrace/methods/registered.def"
#undef CONFIG_HOOKS
  };
  return all;
}

}  // namespace millrace
