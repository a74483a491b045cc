#include "millrace/methods/gnn/internal/node_table.h"

#include <fmt/format.h>

#include <algorithm>
#include <iterator>
#include <set>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/tools/table/messages.h"

namespace millrace::gnn::internal {
namespace {

bool has_usual_name(const table::TableReader& reader, std::size_t column) {
  const std::string& name = reader.header().cell(column);
  return node_name(reader, column) != NodeName::kNone || is_source_name(name) ||
         is_target_name(name) || is_class_name(name);
}

// Names may contain spaces and look like a header, so the known nodes decide.
table::TableOptions format_for_nodes(const std::string& path, table::TableOptions format,
                                     const NodeIds& ids) {
  if (ids.size() == 0) {
    return format;
  }
  const table::TableReader reader({path}, format);
  const std::vector<table::Row>& rows = reader.leading_rows();
  const auto is_data = [&](const std::string& cell) {
    return ids.find(cell) || table::parse_number(cell);
  };
  const bool starts_with_nodes =
      std::ranges::any_of(rows, [&](const table::Row& row) { return is_data(row.cell(0)); });
  if (!format.rows.separator && reader.separator() == ' ' && !starts_with_nodes &&
      !reader.has_header()) {
    format.rows.separator = ',';
    return format_for_nodes(path, format, ids);
  }
  if (format.header) {
    return format;
  }
  const table::Row& header = reader.header();
  const bool has_number = table::parse_whole_number(header.cell(1)) > 0;  // pandas calls a column 0
  if (reader.has_header() && (is_data(header.cell(0)) || has_number) &&
      !has_usual_name(reader, 0)) {
    format.header = false;
  } else if (!reader.has_header() && starts_with_nodes && reader.width() > 1 &&
             !ids.are_node_numbers() && std::ranges::none_of(rows[0].fields, is_data) &&
             std::ranges::count(rows, rows[0].cell(1),
                                [](const table::Row& row) { return row.cell(1); }) == 1) {
    format.header = true;
  }
  return format;
}

}  // namespace

int first_line(const table::TableReader& reader) {
  return reader.has_header() || reader.leading_rows().empty() ? reader.header().line
                                                              : reader.leading_rows()[0].line;
}

bool may_hold_ids(const table::TableReader& reader, std::size_t column) {
  std::set<std::string_view> distinct;
  for (const table::Row& row : reader.leading_rows()) {
    const std::string& cell = row.cell(column);
    if (table::parse_whole_number(cell) || !table::parse_any_number(cell)) {
      distinct.insert(cell);
    }
  }
  return 10 * distinct.size() >= 9 * reader.leading_rows().size();
}

const std::string& id_in(const table::TableReader& reader, const table::Row& row,
                         std::size_t column) {
  if (row.cell(column).empty()) {
    throw reader.error(row, column, "expected a node, found nothing; complete or remove the row");
  }
  return row.cell(column);
}

NodeTable::NodeTable(const std::string& path, const table::TableOptions& format, const NodeIds& ids,
                     const GraphFiles* keys)
    : reader_({path}, format_for_nodes(path, format, ids)), ids_(ids), keys_(keys) {}

bool NodeTable::next(table::Row& row) {
  if (!reader_.next(row)) {
    return false;
  }
  // The first row of nodes and labels may lack its label.
  if (row.used_width() > std::max<std::size_t>(reader_.width(), reader_.separator() ? 2 : 1)) {
    reader_.check_width(row);
  }
  ++num_rows_;
  return true;
}

bool NodeTable::holds_nodes(std::size_t column) const {
  const auto is_node = [&](const table::Row& row) {
    return ids_.find(row.cell(column)).has_value();
  };
  return (node_name(reader_, column) >= NodeName::kId || may_hold_ids(reader_, column)) &&
         2 * std::ranges::count_if(reader_.leading_rows(), is_node) >=
             std::ssize(reader_.leading_rows());
}

std::size_t NodeTable::node_column(const Columns& columns) const {
  if (keys_ != nullptr && !keys_->node_column.empty() && reader_.width() > 1) {
    return reader_.find_column(keys_->node_column, "data.node_column");
  }
  const std::size_t best = *std::ranges::max_element(
      columns, {}, [&](std::size_t c) { return std::pair(holds_nodes(c), node_name(reader_, c)); });
  const NodeName name = node_name(reader_, best);
  for (const std::size_t other : columns) {
    const auto differs = [&](const table::Row& row) { return row.cell(other) != row.cell(best); };
    if ((name == NodeName::kIndex || name == node_name(reader_, other)) && holds_nodes(other) &&
        std::ranges::any_of(reader_.leading_rows(), differs)) {
      throw reader_.error(
          first_line(reader_),
          fmt::format("cannot tell which of {} holds the nodes; give it the header `node`{}",
                      column_titles(reader_, {best, other}),
                      keys_ != nullptr ? ", or set data.node_column" : ""));
    }
  }
  return best;
}

std::string NodeTable::unknown_node(const std::string& id) const {
  const auto last = static_cast<Node>(ids_.size() - 1);
  return fmt::format("there is no node {}; the nodes are {}", in_quotes(id),
                     ids_.are_node_numbers() ? fmt::format("numbered 0 to {}", last)
                                             : fmt::format("{}, ..., {}", in_quotes(ids_.id(0)),
                                                           in_quotes(ids_.id(last))));
}

// An empty cell above the first node. Without detection, any row there that has no number.
bool NodeTable::precedes_data(const table::Row& row) const {
  const auto is_number = [](const std::string& cell) {
    return table::parse_number(cell).has_value();
  };
  return num_skipped_ + 1 == num_rows_ &&
         (row.used_width() == 0 ||
          (keys_ != nullptr && !keys_->detect && std::ranges::none_of(row.fields, is_number)));
}

std::optional<Node> NodeTable::node(const table::Row& row, std::size_t column) {
  const std::string& id = row.cell(column);
  const std::optional<Node> found = ids_.find(id);
  if (found && !precedes_data(row)) {
    return found;
  }
  if (!precedes_data(row)) {
    const std::string message = unknown_node(id_in(reader_, row, column));
    if (keys_ == nullptr) {
      throw reader_.error(row, column, message);
    }
    if (!keys_->skip_unknown_nodes.value_or(false)) {
      const std::string advice = row.line == first_line(reader_) ? reader_.header_advice(true) : "";
      throw reader_.error(row, column,
                          message +
                              "; correct the row, name the features' IDs in data.id_column, or set "
                              "data.skip_unknown_nodes = true" +
                              advice);
    }
  }
  if (num_skipped_++ == 0) {
    first_skipped_line_ = row.line;
    first_skipped_id_ = id;
  }
  return std::nullopt;
}

void NodeTable::finish(std::vector<std::string>& notes) const {
  std::ranges::copy(reader_.notes(), std::back_inserter(notes));
  const auto is_node = [this](const std::string& name) {
    return ids_.has_names() && ids_.find(name);
  };
  const auto is_usual = [this](std::size_t column) { return has_usual_name(reader_, column); };
  if (reader_.has_header() && (std::ranges::none_of(all_columns(reader_), is_usual) ||
                               std::ranges::any_of(reader_.header().fields, is_node))) {
    notes.push_back(table::note_at(reader_.path(), reader_.header().line,
                                   in_quotes(join(reader_.header().fields, ",")) +
                                       " is read as a header" + reader_.header_advice(false)));
  }
  if (num_skipped_ == 0) {
    return;
  }
  if (num_skipped_ == num_rows_) {
    throw reader_.error(first_skipped_line_,
                        "every row has an unknown node: " + unknown_node(first_skipped_id_));
  }
  notes.push_back(table::warning_at(
      reader_.path(), first_skipped_line_,
      fmt::format("skipped {} of {} with an unknown node, such as {}", format_count(num_skipped_),
                  counted(num_rows_, "row"), in_quotes(first_skipped_id_))));
}

}  // namespace millrace::gnn::internal
