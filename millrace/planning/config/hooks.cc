#include "millrace/planning/config/hooks.h"

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"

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

void insert_config_key(Value& root, const std::string& path, Value value,
                       const std::string& after) {
  const auto member = [&root](const std::string& key) {
    return std::ranges::find(root.object, key, &std::pair<std::string, Value>::first);
  };
  if (const std::size_t dot = path.find('.'); dot != std::string::npos) {
    const auto table = member(path.substr(0, dot));
    MILLRACE_CHECK(table != root.object.end(), "no table for " + path);
    insert_config_key(table->second, path.substr(dot + 1), std::move(value), after);
    return;
  }
  const auto before = member(after);
  root.object.emplace(before == root.object.end() ? before : before + 1, path, std::move(value));
}

}  // namespace millrace
