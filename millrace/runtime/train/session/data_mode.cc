#include "millrace/runtime/train/session/data_mode.h"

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
  return {};
}

}  // namespace millrace
