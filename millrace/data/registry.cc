// The table of builtin datasets: see millrace/model/registry.cc for why it is made this way.
#include <fmt/format.h>

#include <map>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/data/dataset.h"

namespace millrace {

#define DATASET(name, symbol, text, options) DataSplits symbol(Reader&, uint64_t);
#include "millrace/data/builtin.def"
#undef DATASET

// A dataset gets its DataEntry::restore with this line.
#define PREPROCESSOR(dataset, symbol) std::unique_ptr<Preprocessor> symbol(Reader&);
#include "millrace/methods/registered.def"
#undef PREPROCESSOR

namespace {

// The other builtins fit nothing to a user's files.
decltype(DataEntry::restore) builtin_restore(const std::string& name) {
  std::map<std::string, decltype(DataEntry::restore)> functions = {
#define PREPROCESSOR(dataset, symbol) {dataset, symbol},
#include "millrace/methods/registered.def"
#undef PREPROCESSOR
  };
  return functions[name];
}

std::vector<DataEntry>& data_entries() {
  static std::vector<DataEntry> entries = {
#define DATASET(name, symbol, text, options) \
  DataEntry{name, text, options, symbol, builtin_restore(name)},
#include "millrace/data/builtin.def"
#undef DATASET
  };
  return entries;
}

}  // namespace

const std::vector<DataEntry>& datasets() { return data_entries(); }

void add_dataset(DataEntry entry) {
  for (const DataEntry& other : data_entries()) {
    if (other.name == entry.name) {
      throw Error(
          ErrorCode::kInvalidArgument,
          fmt::format("there is a dataset \"{}\" already; choose another name", entry.name));
    }
  }
  data_entries().push_back(std::move(entry));
}

const DataEntry& find_dataset(const std::string& name) {
  std::vector<std::string> names;
  for (const DataEntry& entry : datasets()) {
    if (entry.name == name) {
      return entry;
    }
    names.push_back(entry.name);
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("unknown dataset \"{}\"; there are: {}{}", name, join(names, ", "),
                          did_you_mean(name, names)));
}

}  // namespace millrace
