#include "millrace/planning/config/internal/absent_methods.h"

#include <fmt/format.h>

#include <algorithm>
#include <string>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/planning/config/keys.h"

namespace millrace::internal {
namespace {

struct ReleasedMethodKey {
  const char* path;
  const char* method;
  bool (*is_set)(const RunConfig& config);

  bool is_absent() const {
    return std::ranges::none_of(
        run_keys(), [this](const RunKey& key) { return key.path == path || key.table() == path; });
  }
  Error error() const {
    return Error(ErrorCode::kUnsupported,
                 fmt::format(
                     "this key needs the method {}, which is not part of this build of Millrace",
                     in_quotes(method)))
        .at_key(path);
  }
};

// New methods use TrainConfig::method_options, so this list does not grow.
constexpr ReleasedMethodKey kReleasedMethodKeys[] = {
    {"parallel.graph", "gnn",
     [](const RunConfig& config) { return config.parallel.graph != GraphMethod::kNoGraph; }},
    {"graph", "gnn", [](const RunConfig& config) { return config.graph != GraphConfig(); }},
    {"train.local", "ppll", [](const RunConfig& config) { return config.train.local.has_value(); }},
    {"train.out_of_core", "out_of_core",
     [](const RunConfig& config) { return config.train.out_of_core.has_value(); }},
};

}  // namespace

void reject_absent_methods(const Document& document) {
  for (const ReleasedMethodKey& key : kReleasedMethodKeys) {
    const Value* value = &document.root;
    for (const std::string& name : split(key.path, '.')) {
      value = value == nullptr ? nullptr : value->find(name);
    }
    if (value != nullptr && key.is_absent()) {
      throw key.error().in_file(value->origin ? *value->origin : document.file, value->line);
    }
  }
}

void reject_absent_methods(const RunConfig& config) {
  for (const ReleasedMethodKey& key : kReleasedMethodKeys) {
    if (key.is_set(config) && key.is_absent()) {
      throw key.error();
    }
  }
}

}  // namespace millrace::internal
