#include "millrace/methods/gnn/internal/graph_folder.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/base/paths.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/internal/column_names.h"

namespace millrace::gnn::internal {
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

fs::path folder_of(const fs::path& path) { return is_folder(path) ? path : path.parent_path(); }

// `given` is the value of `key`, which replaces the usual names. Empty if there is no such table.
std::string given_or_usual(const fs::path& folder, const char* key, const std::string& given,
                           table::Names stems) {
  if (given.empty()) {
    return find_table(folder, stems).value_or("");
  }
  if (!is_present(folder / given)) {
    throw missing_files(key, fmt::format("there is no file {}", (folder / given).string()));
  }
  return (folder / given).string();
}

// The file whose name passes the test; empty if there is none. A gzipped copy does not count.
template <typename Test>
std::string only_file(const fs::path& folder, const char* key, const Test& test) {
  std::vector<std::string> names;
  std::error_code ignored;
  for (const fs::directory_entry& entry : fs::directory_iterator(folder, ignored)) {
    const fs::path name = entry.path().filename();
    const bool is_gzip = has_suffix(name.string(), ".gz");
    if (!name.string().starts_with('.') && !is_folder(entry) &&
        test((is_gzip ? name.stem() : name).string()) &&
        !(is_gzip && is_present(folder / name.stem()))) {
      names.push_back(name.string());
    }
  }
  if (names.size() > 1) {
    std::ranges::sort(names);
    throw missing_files(key, fmt::format("set it to one of the files in {}: {}", folder.string(),
                                         join(names, ", ")));
  }
  return names.empty() ? "" : (folder / names[0]).string();
}

fs::path name_without_gz(const fs::path& path) {
  return has_suffix(path.string(), ".gz") ? path.stem() : path.filename();
}

// The file beside `path` that has another extension.
std::string sibling_file(const fs::path& path, const char* extension) {
  const fs::path stem = name_without_gz(path).stem();
  return only_file(path.parent_path(), "data.path", [&](const std::string& name) {
    return fs::path(name).stem() == stem && has_suffix(name, extension);
  });
}

std::string find_edges(const fs::path& path) {
  if (!is_present(path)) {
    throw missing_files("data.path",
                        fmt::format("there is no folder or edge list {}", path.string()));
  }
  std::string edges;
  if (!is_folder(path)) {
    edges = has_suffix(name_without_gz(path).string(), ".content") ? sibling_file(path, ".cites")
                                                                   : path.string();
  } else if (const auto usual = find_table(path, {"raw/edge", "edge", "edges"})) {
    edges = *usual;
  } else {
    edges = only_file(path, "data.path",
                      [](const std::string& name) { return has_suffix(name, ".cites"); });
  }
  if (edges.empty()) {
    throw missing_files(
        "data.path",
        fmt::format("{} has neither edges.csv nor raw/edge.csv nor NAME.cites, plain or gzipped; "
                    "set data.path to the table of edges",
                    folder_of(path).string()));
  }
  return edges;
}

// No table has a header. A row of NAME.content holds the ID, the features and the label.
void use_linqs_layout(GraphTables& tables) {
  table::FitOptions& fit = tables.keys.fit;
  fit.table.header = fit.table.header.value_or(false);
  tables.edge_format.header = tables.edge_format.header.value_or(false);
  tables.keys.skip_unknown_nodes = tables.keys.skip_unknown_nodes.value_or(true);
  if (fit.id_column.empty()) {
    fit.id_column = position_key(0);
  }
  if (tables.labels != tables.features) {
    fit.drop_columns.emplace_back("-1");
  } else if (fit.label_column.empty()) {
    fit.label_column = "-1";
  }
}

bool has_only_ids_and_labels(const std::string& path, const TextEncoding& encoding) {
  const table::TableReader reader({path}, graph_format({.rows = {.encoding = encoding}}));
  return reader.width() == 2 && is_class_name(reader.header().cell(1)) &&
         (node_name(reader, 0) != NodeName::kNone ||
          table::equals_any_case(reader.header().cell(0), {"name"}));
}

void use_edge_list_alone(GraphTables& tables) {
  const table::FitOptions& fit = tables.keys.fit;
  if (!fit.columns.empty() || !fit.drop_columns.empty() || !fit.text_columns.empty() ||
      !fit.id_column.empty()) {
    throw missing_files("data.features",
                        "found no table of features; name it, or remove data.columns, "
                        "data.drop_columns, data.text_columns and data.id_column");
  }
  if (fit.table.header || fit.table.rows.separator) {
    throw missing_files("data.features",
                        "found no table of features for data.header and data.separator; the edges "
                        "have data.edge_header and data.edge_separator");
  }
  tables.features.clear();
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

// A path into raw/ stands for the whole dataset, whose split is beside that folder.
fs::path dataset_root(const fs::path& folder) {
  const fs::path named = folder.has_filename() ? folder : folder.parent_path();
  return named.filename() == "raw" ? named.parent_path() : folder;
}

}  // namespace

std::optional<std::string> find_table(const fs::path& folder, table::Names stems) {
  for (const std::string_view stem : stems) {
    for (const char* ending : {".csv", ".csv.gz", ".tsv", ".tsv.gz", ".txt", ".txt.gz"}) {
      if (const fs::path path = folder / (std::string(stem) + ending); is_present(path)) {
        return path.string();
      }
    }
  }
  return std::nullopt;
}

GraphTables find_graph_tables(const GraphFiles& files) {
  const fs::path folder = folder_of(files.path);
  GraphTables tables{files, find_edges(files.path),
                     given_or_usual(folder, "data.features", files.features,
                                    {"raw/node-feat", "node-feat", "features", "nodes"}),
                     given_or_usual(folder, "data.labels", files.labels,
                                    {"raw/node-label", "node-label", "labels"}),
                     graph_format(files.edge_format)};
  tables.edge_format.known_names.push_back(files.source_column);
  tables.edge_format.known_names.push_back(files.target_column);
  if (const auto values = find_table(fs::path(tables.edges).parent_path(), {"edge-feat"});
      values && files.edge_format.strict) {
    throw Error(ErrorCode::kBadFile,
                "the graph models use no edge features; move this file away to train without them")
        .in_file(*values);
  }
  if (tables.features.empty()) {
    tables.features = sibling_file(tables.edges, ".content");
  }
  if (tables.labels.empty() && tables.features.empty()) {
    // As SNAP names them: email.txt and email-department-labels.txt.
    const std::string stem = name_without_gz(tables.edges).stem().string();
    tables.labels = only_file(folder, "data.labels", [&](const std::string& name) {
      return name.starts_with(stem) && name.find("label", stem.size()) != std::string::npos;
    });
  }
  std::error_code ignored;
  if (tables.labels.empty() || fs::equivalent(tables.labels, tables.features, ignored)) {
    tables.labels = tables.features;
  }
  if (tables.labels.empty()) {
    throw missing_files(
        "data.labels",
        fmt::format("{} has neither labels.csv nor raw/node-label.csv, plain or gzipped; "
                    "set data.labels to the table of labels",
                    folder.string()));
  }
  if (!files.detect && (tables.features.empty() || tables.features == tables.labels)) {
    throw missing_files(
        "data.path",
        fmt::format("{} lacks a table of features or of labels; data.detect = false needs both",
                    folder.string()));
  }
  if (tables.features.empty() ||
      (tables.features == tables.labels &&
       has_only_ids_and_labels(tables.labels, files.fit.table.rows.encoding))) {
    use_edge_list_alone(tables);
  } else if (files.detect && has_suffix(name_without_gz(tables.features).string(), ".content")) {
    use_linqs_layout(tables);
  }
  return tables;
}

SetTables find_set_tables(const GraphFiles& files) {
  const std::optional<fs::path> folder =
      split_folder(dataset_root(folder_of(files.path)), files.split);
  if (!folder) {
    return {};
  }
  SetTables paths = {find_table(*folder, {"train"}),
                     find_table(*folder, {"valid", "val", "validation"}),
                     find_table(*folder, {"test"})};
  if (!paths[0]) {
    throw missing_files(
        "data.split", fmt::format("{} has no train.csv with the training nodes", folder->string()));
  }
  return paths;
}

}  // namespace millrace::gnn::internal
