// One column with a row per node, or rows of node and label. Labels are numbers from 0, or names.
#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <optional>

#include "millrace/base/counted.h"
#include "millrace/methods/gnn/internal/graph_tables.h"
#include "millrace/methods/gnn/internal/label_columns.h"
#include "millrace/tools/table/messages.h"

namespace millrace::gnn::internal {
namespace {

table::TableOptions label_format(const GraphFiles& keys, const NodeIds& ids) {
  table::TableOptions format = keys.label_format;
  format.known_names = {"y", keys.fit.label_column, keys.node_column, ids.column_name()};
  return graph_format(format);
}

class LabelReader {
 public:
  LabelReader(const GraphTables& tables, const FeatureRows& rows, const NodeIds& ids)
      : keys_(tables.keys),
        rows_(rows),
        ids_(ids),
        in_features_(rows.label_column),
        table_(tables.labels, in_features_ ? rows.format : label_format(keys_, ids), ids, &keys_),
        of_node_(ids.size(), nullptr) {}

  void read(GraphParts& parts) {
    columns_ = in_features_ ? LabelColumns{rows_.id_column, *in_features_}
                            : find_label_columns(table_, keys_, parts.notes);
    columns_.node ? read_pairs() : read_column();
    if (spellings_.empty()) {
      throw error_at(first_line(table_.reader()),
                     "no node has a label; see data.label_column and data.missing");
    }
    const int64_t labelled = ids_.size() - std::ranges::count(of_node_, nullptr);
    if (labelled >= 10 && 10 * std::ssize(spellings_) > 9 * labelled) {
      parts.notes.push_back(
          table::warning_at(table_.reader().path(), first_line(table_.reader()),
                            fmt::format("the labels in {} hardly repeat; see data.label_column",
                                        table_.reader().describe_column(columns_.label))));
    }
    if (!in_features_) {
      parts.notes.push_back(description());
      table_.finish(parts.notes);
    }
    if (has_numbered_classes()) {
      number_by_value();
    } else {
      parts.class_names = number_by_name();
      if (!first_marker_.empty() && !missing_labels().given) {
        parts.notes.push_back(table_.reader().doubt(
            first_marker_line_, table::ambiguous_label_message(
                                    first_marker_, column_titles(table_.reader(), {columns_.label}),
                                    "data.label_missing")));
      }
    }
    for (const Spelling* spelling : of_node_) {
      parts.labels.push_back(spelling != nullptr ? spelling->label : kUnlabelled);
    }
  }

 private:
  struct Spelling {
    int first_line = 0;
    int64_t nodes = 0;
    int32_t label = kUnlabelled;
  };

  Error error_at(int line, const std::string& message) const {
    return table_.reader().error(
        line, fmt::format("{}: {}", table_.reader().describe_column(columns_.label), message));
  }

  std::string description() const {
    const table::TableReader& reader = table_.reader();
    if (!columns_.node && ids_.are_node_numbers() && !std::ranges::is_sorted(rows_.nodes)) {
      return reader.doubt(first_line(reader),
                          "cannot tell whether the labels are those of nodes 0, 1, 2, ... or "
                          "follow the rows of the features; add a column `node`");
    }
    return table::note_at(
        reader.path(), 0,
        fmt::format("label: {}; {}", column_titles(reader, {columns_.label}),
                    columns_.node             ? "ID: " + column_titles(reader, {*columns_.node})
                    : ids_.are_node_numbers() ? "ID: row number from 0"
                                              : "rows as in the features"));
  }

  const table::MissingMarkers& missing_labels() const {
    return keys_.fit.label_missing.given ? keys_.fit.label_missing : keys_.fit.missing;
  }

  bool is_missing_label(const std::string& text) const {
    const table::MissingMarkers& markers = missing_labels();
    const bool is_usual = !markers.given && table::equals_any_case(text, {"", "nan", "na", "n/a",
                                                                          "#n/a", "null", "?"});
    return is_usual || (keys_.detect && markers.matches(text, false)) ||
           table::parse_whole_number(text).value_or(0) < 0;
  }

  // Null if the label is missing.
  const Spelling* add_label(const table::Row& row) {
    const std::string& text = row.cell(columns_.label);
    if (is_missing_label(text)) {
      if (first_marker_.empty() && !table::parse_whole_number(text)) {
        first_marker_ = text;
        first_marker_line_ = row.line;
      }
      return nullptr;
    }
    if (text.find('\n') != std::string::npos) {
      throw error_at(row.line, fmt::format("the label {} spans several lines; check its quotes",
                                           in_quotes(text)));
    }
    Spelling& spelling = spellings_.try_emplace(text, Spelling{row.line}).first->second;
    if (std::ssize(spellings_) > kMaxClasses) {
      throw error_at(row.line,
                     fmt::format("there are more than {} classes", format_count(kMaxClasses)));
    }
    ++spelling.nodes;
    return &spelling;
  }

  void read_column() {
    int64_t count = 0;
    for (table::Row row; table_.next(row); ++count) {
      table_.reader().check_width(row);
      if (count < ids_.size()) {
        of_node_[ids_.are_node_numbers() ? count : rows_.node(count)] = add_label(row);
      }
    }
    if (const table::Row& header = table_.reader().header();
        count + 1 == ids_.size() && header.line > 0 && !is_class_name(header.cell(0))) {
      throw table_.reader().error(
          header.line,
          fmt::format("{} is read as a header, and one label is lacking; "
                      "set data.label_header = false, or write nan for a node without a label",
                      in_quotes(header.cell(0))));
    }
    if (count != ids_.size()) {
      throw table_.reader().error(
          0, fmt::format("found {}, but the features have {}; {}", counted(count, "label"),
                         counted(ids_.size(), "row"),
                         count < ids_.size() ? "write nan for a node without a label"
                                             : "remove titles and totals, and set "
                                               "data.label_header = true if there is a header"));
    }
  }

  void read_pairs() {
    std::vector<int> line_of_node(ids_.size(), 0);
    for (table::Row row; table_.next(row);) {
      const std::optional<Node> node = table_.node(row, *columns_.node);
      if (!node) {
        continue;
      }
      if (line_of_node[*node] != 0) {
        throw table_.reader().error(row, *columns_.node,
                                    fmt::format("node {} is also on line {}; a node has one class, "
                                                "so keep one row or set data.node_column",
                                                in_quotes(ids_.id(*node)), line_of_node[*node]));
      }
      line_of_node[*node] = row.line;
      of_node_[*node] = add_label(row);
    }
  }

  // If most labels are numbers, the others are mistakes.
  bool has_numbered_classes() const {
    int64_t lead = 0;
    for (const auto& [text, spelling] : spellings_) {
      lead += table::parse_number(text) ? spelling.nodes : -spelling.nodes;
    }
    return lead >= 0;
  }

  void number_by_value() {
    for (auto& [text, spelling] : spellings_) {
      if (table::is_missing_number(text)) {
        continue;
      }
      const int64_t label = table::parse_whole_number(text).value_or(kMaxClasses);
      if (label >= kMaxClasses) {
        throw error_at(spelling.first_line,
                       fmt::format("expected a whole class number below {}, found {}; {}",
                                   format_count(kMaxClasses), in_quotes(text),
                                   table::parse_number(text)
                                       ? "graph models only classify (see data.label_column)"
                                       : "correct it, or list it in data.missing"));
      }
      spelling.label = static_cast<int32_t>(label);
    }
  }

  std::vector<std::string> number_by_name() {
    std::vector<std::string> names;
    for (auto& [text, spelling] : spellings_) {
      spelling.label = static_cast<int32_t>(names.size());
      names.push_back(text);
    }
    return names;
  }

  const GraphFiles& keys_;
  const FeatureRows& rows_;
  const NodeIds& ids_;
  std::optional<std::size_t>
      in_features_;  // the column, if the labels are in the table of features
  NodeTable table_;
  LabelColumns columns_;
  std::map<std::string, Spelling> spellings_;
  std::vector<const Spelling*> of_node_;
  std::string first_marker_;  // a missing label that is neither empty nor a number
  int first_marker_line_ = 0;
};

}  // namespace

LabelledNodes labelled_nodes_in(const GraphTables& tables, const NodeIds& known) {
  NodeTable labels(tables.labels, label_format(tables.keys, known), known, &tables.keys);
  std::vector<std::string> notes;  // read_label_table repeats them
  const LabelColumns columns = find_label_columns(labels, tables.keys, notes);
  LabelledNodes nodes;
  for (table::Row row; labels.next(row); ++nodes.num_rows) {
    if (columns.node) {
      nodes.ids.push_back(id_in(labels.reader(), row, *columns.node));
    }
  }
  if (nodes.num_rows == 0) {
    throw labels.reader().error(0, "expected rows with a node and its label, found none");
  }
  return nodes;
}

void read_label_table(const GraphTables& tables, const FeatureRows& rows, GraphParts& parts) {
  LabelReader(tables, rows, parts.ids).read(parts);
}

}  // namespace millrace::gnn::internal
