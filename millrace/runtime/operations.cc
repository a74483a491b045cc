#include "millrace/runtime/operations.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/runtime/stage/internal/offload.h"

namespace millrace {
namespace {

std::vector<OperationEntry>& operation_table() {
  static std::vector<OperationEntry> entries = {{"offload", &internal::offload_saved}};
  return entries;
}

}  // namespace

void add_operation(OperationEntry entry) {
  std::vector<OperationEntry>& table = operation_table();
  if (std::ranges::find(table, entry.name, &OperationEntry::name) != table.end()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("operation \"{}\" exists already; choose another name", entry.name));
  }
  if (!entry.run) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("operation \"{}\" has no function; set `run`", entry.name));
  }
  table.push_back(std::move(entry));
}

const OperationEntry& find_operation(const std::string& name) {
  std::vector<std::string> names;
  for (const OperationEntry& entry : operation_table()) {
    if (entry.name == name) {
      return entry;
    }
    names.push_back(entry.name);
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("the schedule uses the unknown operation \"{}\"; choose one of {}, or "
                          "register it with add_operation",
                          name, fmt::join(names, ", ")))
      .at_key("parallel.schedule");
}

}  // namespace millrace
