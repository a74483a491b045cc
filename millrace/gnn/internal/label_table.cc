// One column with a row per node, or rows of node and label. Labels are numbers from 0, or names.
#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <optional>

#include "millrace/base/text.h"
#include "millrace/gnn/internal/graph_tables.h"
#include "millrace/gnn/internal/table_reader.h"

namespace millrace::gnn::internal {
namespace {

bool names_label_column(std::string_view text) {
  return is_one_of(text, {"label", "labels", "class", "category", "target", "y"});
}

bool is_missing_label(std::string_view text) {
  return is_one_of(text, {"", "nan", "na", "n/a", "#n/a", "null", "?"}) ||
         parse_whole_number(text).value_or(0) < 0;
}

class LabelReader {
 public:
  LabelReader(const std::string& path, int64_t num_nodes) : table_(path), num_nodes_(num_nodes) {}

  void read(GraphParts& parts) {
    table_.has_separator() ? read_pairs(parts.notes) : read_column();
    if (has_numbered_classes()) {
      number_by_value();
    } else {
      parts.class_names = number_by_name();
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
    return Error(ErrorCode::kBadFile, message).in_file(table_.path(), line);
  }

  // Null if the label is missing.
  const Spelling* add_label(std::string_view text) {
    if (is_missing_label(text)) {
      return nullptr;
    }
    Spelling& spelling =
        spellings_.try_emplace(std::string(text), Spelling{table_.line()}).first->second;
    if (std::ssize(spellings_) > kMaxClasses) {
      throw table_.error(fmt::format("there are more than {} classes", format_count(kMaxClasses)));
    }
    ++spelling.nodes;
    return &spelling;
  }

  void check_one_label(std::size_t num_columns) const {
    if (table_.num_fields() > num_columns) {
      throw table_.error(fmt::format(
          "expected a label, or a node and its label, found {} values; a node has one class",
          table_.num_fields()));
    }
  }

  void read_column() {
    if (names_label_column(table_.field(0))) {
      table_.advance();
    }
    for (; table_.has_row(); table_.advance()) {
      check_one_label(1);
      of_node_.push_back(add_label(table_.field(0)));
    }
    if (std::ssize(of_node_) != num_nodes_) {
      throw error_at(0, fmt::format("found {} labels, but the features have {} rows; write nan for "
                                    "a node without a label, and `label` for a header",
                                    format_count(std::ssize(of_node_)), format_count(num_nodes_)));
    }
  }

  void read_pairs(std::vector<std::string>& notes) {
    const std::vector<std::string> header = table_.take_header();
    std::size_t node_column = 0;
    std::optional<std::size_t> named;
    for (std::size_t column = 0; column < header.size(); ++column) {
      node_column = names_node_column(header[column]) ? column : node_column;
      named = names_label_column(header[column]) ? column : named;
    }
    if (!named && !header.empty()) {
      notes.push_back(fmt::format("the row {} of {} is read as a header",
                                  in_quotes(join(header, ",")), table_.path()));
    }
    const std::size_t label_column = named.value_or(node_column == 0 ? 1 : 0);
    node_column = node_column == label_column ? 1 : node_column;
    of_node_.assign(num_nodes_, nullptr);
    std::vector<int> line_of_node(num_nodes_, 0);
    for (; table_.has_row(); table_.advance()) {
      check_one_label(std::max<std::size_t>(named ? header.size() : 0, 2));
      const Node node = table_.node(node_column, num_nodes_);
      if (line_of_node[node] != 0) {
        throw table_.error(fmt::format("node {} is also on line {}; a node has one class", node,
                                       line_of_node[node]));
      }
      line_of_node[node] = table_.line();
      of_node_[node] = add_label(table_.field(label_column));
    }
  }

  // If most labels are numbers, the others are mistakes.
  bool has_numbered_classes() const {
    int64_t lead = 0;
    for (const auto& [text, spelling] : spellings_) {
      lead += parse_number(text) ? spelling.nodes : -spelling.nodes;
    }
    return lead >= 0;
  }

  void number_by_value() {
    for (auto& [text, spelling] : spellings_) {
      const int64_t label = parse_whole_number(text).value_or(kMaxClasses);
      if (label >= kMaxClasses) {
        throw error_at(spelling.first_line,
                       fmt::format("expected a whole class number below {}, found {}",
                                   format_count(kMaxClasses), in_quotes(text)));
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

  TableReader table_;
  int64_t num_nodes_;
  std::map<std::string, Spelling> spellings_;
  std::vector<const Spelling*> of_node_;
};

}  // namespace

void read_label_table(const std::string& path, int64_t num_nodes, GraphParts& parts) {
  LabelReader(path, num_nodes).read(parts);
}

}  // namespace millrace::gnn::internal
