#include "millrace/runtime/train/session/data_mode.h"

#include "millrace/base/error.h"

namespace millrace {

#define DATA_MODE(symbol) extern const DataModeEntry symbol;
#include "millrace/methods/registered.def"
#undef DATA_MODE

namespace {

std::vector<DataModeEntry> data_mode_entries() {
  return {
#define DATA_MODE(symbol) symbol,
#include "millrace/methods/registered.def"
#undef DATA_MODE
  };
}

}  // namespace

DataModeFactory select_data_mode(const DataModeRequest& request) {
  for (const DataModeEntry& entry : data_mode_entries()) {
    if (DataModeFactory factory = entry.select(request)) {
      return factory;
    }
  }
  if (request.plan.graph.method != GraphMethod::kNoGraph) {
    throw Error(ErrorCode::kUnsupported,
                "the plan needs the method \"gnn\", which is not part of this build of Millrace")
        .at_key("parallel.graph");
  }
  return {};
}

}  // namespace millrace
