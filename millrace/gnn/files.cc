#include "millrace/gnn/files.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <optional>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/gnn/internal/graph_tables.h"
#include "millrace/gnn/internal/table_reader.h"

namespace millrace::gnn {
namespace {

namespace fs = std::filesystem;

bool is_present(const fs::path& path) {
  std::error_code ignored;
  return fs::exists(path, ignored);
}

bool is_folder(const fs::path& path) {
  std::error_code ignored;
  return fs::is_directory(path, ignored);
}

Error missing_files(const char* key, std::string message) {
  return Error(ErrorCode::kBadFile, std::move(message)).at_key(key);
}

std::optional<std::string> find_table(const fs::path& folder, internal::Names stems) {
  for (const std::string_view stem : stems) {
    for (const char* ending : {".csv", ".csv.gz", ".tsv", ".tsv.gz", ".txt", ".txt.gz"}) {
      if (const fs::path path = folder / (std::string(stem) + ending); is_present(path)) {
        return path.string();
      }
    }
  }
  return std::nullopt;
}

// `given` is the value of `key`, which replaces the usual names.
std::string required_table(const fs::path& folder, const char* key, const std::string& given,
                           std::string_view usual, std::string_view raw) {
  if (!given.empty()) {
    if (!is_present(folder / given)) {
      throw missing_files(key, fmt::format("there is no file {}", (folder / given).string()));
    }
    return (folder / given).string();
  }
  if (std::optional<std::string> path =
          find_table(folder, {fmt::format("raw/{}", raw), raw, usual})) {
    return std::move(*path);
  }
  throw missing_files(key,
                      fmt::format("{} has neither {}.csv nor raw/{}.csv, plain or gzipped; set "
                                  "{} to the table of {}",
                                  folder.string(), usual, raw, key, usual));
}

// Of the Open Graph Benchmark, which gives one count per graph.
void check_count(const fs::path& folder, std::string_view stem, int64_t found,
                 const std::string& counted) {
  const std::optional<std::string> path = find_table(folder, {stem});
  if (!path) {
    return;
  }
  internal::TableReader table(*path);
  const std::string stated(table.field(0));
  table.advance();
  if (table.has_row()) {
    throw table.error("expected one graph, found several; only node classification is supported");
  }
  if (internal::parse_whole_number(stated) != found) {
    throw table.error(fmt::format("the count is {}, but {} has {} rows; copy the files again",
                                  in_quotes(stated), counted, found));
  }
}

// The folder of the train, valid and test tables, if the data has a split.
std::optional<fs::path> split_folder(const fs::path& root, const std::string& given) {
  std::vector<std::string> names;
  std::error_code ignored;
  for (const fs::directory_entry& entry : fs::directory_iterator(root / "split", ignored)) {
    if (is_folder(entry) && !entry.path().filename().string().starts_with('.')) {
      names.push_back(entry.path().filename().string());
    }
  }
  std::ranges::sort(names);
  if (given.empty() && names.empty()) {
    for (const fs::path& folder : {root / "split", root}) {
      if (find_table(folder, {"train", "test"})) {
        return folder;
      }
    }
    return std::nullopt;
  }
  if (given.empty() ? names.size() > 1 : std::ranges::count(names, given) == 0) {
    throw missing_files(
        "data.split",
        fmt::format("set it to one of the folders in {}: {}", (root / "split").string(),
                    names.empty() ? "there are none" : join(names, ", ")));
  }
  return root / "split" / (given.empty() ? names[0] : given);
}

void read_split(const fs::path& folder, int64_t num_nodes, internal::GraphParts& parts) {
  const std::optional<std::string> paths[] = {find_table(folder, {"train"}),
                                              find_table(folder, {"valid", "val", "validation"}),
                                              find_table(folder, {"test"})};
  if (!paths[0]) {
    throw missing_files(
        "data.split", fmt::format("{} has no train.csv with the training nodes", folder.string()));
  }
  for (std::size_t i = 0; i < internal::kNodeSets.size(); ++i) {
    if (paths[i]) {
      internal::read_set_table(*paths[i], num_nodes, internal::kNodeSets[i], parts);
    }
  }
}

// A path into raw/ stands for the whole dataset, whose split is beside that folder.
fs::path dataset_root(const fs::path& folder) {
  const fs::path named = folder.has_filename() ? folder : folder.parent_path();
  return named.filename() == "raw" ? named.parent_path() : folder;
}

}  // namespace

LoadedGraph read_graph_files(const GraphFiles& files, const LoadOptions& options) {
  const fs::path path = files.path;
  if (!is_present(path)) {
    throw missing_files("data.path", fmt::format("there is no folder or edge list {}", files.path));
  }
  const fs::path folder = is_folder(path) ? path : path.parent_path();
  const std::string edges =
      is_folder(path) ? required_table(folder, "data.path", "", "edges", "edge") : files.path;
  const std::string features =
      required_table(folder, "data.features", files.features, "features", "node-feat");
  const std::string labels =
      required_table(folder, "data.labels", files.labels, "labels", "node-label");
  const std::optional<fs::path> split = split_folder(dataset_root(folder), files.split);

  internal::GraphParts parts;
  const int64_t num_nodes = internal::read_feature_table(features, options.normalization, parts);
  check_count(fs::path(features).parent_path(), "num-node-list", num_nodes, features);
  internal::read_label_table(labels, num_nodes, parts);
  internal::read_edge_table(edges, num_nodes, parts);
  if (fs::path(edges).filename().string().starts_with("edge.")) {
    check_count(fs::path(edges).parent_path(), "num-edge-list", std::ssize(parts.edges), edges);
  }
  if (split) {
    read_split(*split, num_nodes, parts);
  }
  return internal::build_graph(std::move(parts), options.split);
}

}  // namespace millrace::gnn
