// A small graph as tables, for the tests of read_graph_files.
#pragma once

#include <filesystem>
#include <fstream>
#include <map>
#include <string>

#include "millrace/methods/gnn/files.h"
#include "tests/methods/gnn/graph_checks.h"
#include "tests/support/files_and_output.h"

namespace millrace::gnn {

using Tables = std::map<std::string, std::string>;

// Node 3 has no label, and node 4 no edge but a self-loop.
inline Tables small_tables() {
  return {{"edges.csv", "0,1\n2,0\n1,0\n4,4\n0,3\n0,1\n"},
          {"features.csv", "1,0.5\n-2,6\n0,0\n4,1e3\n5,7\n"},
          {"labels.csv", "0\n2\n1\nnan\n0\n"},
          {"train.csv", "1\n0\n3\n"},
          {"valid.csv", "2\n"},
          {"test.csv", "4\n"}};
}

inline LoadedGraph read_tables(const Tables& tables, GraphFiles files = {},
                               const LoadOptions& options = {}) {
  const TemporaryFolder folder;
  for (const auto& [name, content] : tables) {
    make_directories(std::filesystem::path(folder.path(name)).parent_path());
    std::ofstream(folder.path(name), std::ios::binary) << content;
  }
  files.path = folder.path(files.path);
  return read_graph_files(files, options);
}

inline LoadedGraph read_with(const std::string& name, const std::string& content,
                             const LoadOptions& options = {}) {
  Tables tables = small_tables();
  tables[name] = content;
  return read_tables(tables, {}, options);
}

inline std::string small_fingerprint() { return read_tables(small_tables()).graph->fingerprint; }

}  // namespace millrace::gnn
