#include "millrace/methods/gnn/internal/label_columns.h"

#include <fmt/format.h>

#include <algorithm>

namespace millrace::gnn::internal {
namespace {

LabelColumns fixed_label_columns(const table::TableReader& reader) {
  const Columns nodes = fixed_node_columns(reader);
  const Columns labels =
      columns_called(reader, {"label", "labels", "class", "category", "target", "y"});
  const std::size_t node = nodes.empty() ? 0 : nodes.back();
  const std::size_t label = !labels.empty() ? labels.back() : node == 0 ? 1 : 0;
  return {node == label ? 1 : node, label};
}

std::size_t unnamed_label_column(const table::TableReader& reader, const GraphFiles& keys) {
  Columns open = all_columns(reader);
  std::erase_if(open, [&](std::size_t c) {
    const NodeName name = node_name(reader, c);
    return name == NodeName::kOtherId ? may_hold_ids(reader, c) : name != NodeName::kNone;
  });
  if (!keys.node_column.empty()) {
    std::erase(open, reader.find_column(keys.node_column, "data.node_column"));
  }
  if (open.size() != 1 && reader.width() > 2) {
    throw reader.error(
        first_line(reader),
        fmt::format("cannot tell which of {} holds the label; a node has one class, so set "
                    "data.label_column",
                    column_titles(reader, open.empty() ? all_columns(reader) : open)));
  }
  return open.size() == 1 ? open[0] : 1;
}

}  // namespace

std::optional<std::size_t> named_label_column(const table::TableReader& reader,
                                              const GraphFiles& keys,
                                              std::vector<std::string>& notes) {
  if (!keys.fit.label_column.empty()) {
    return reader.find_column(keys.fit.label_column, "data.label_column");
  }
  Columns named = all_columns(reader);
  std::erase_if(named, [&](std::size_t c) { return !is_class_name(reader.header().cell(c)); });
  if (reader.width() > 2 && !columns_called(reader, {"x"}).empty()) {  // coordinates
    std::erase_if(named, [&](std::size_t c) {
      return table::equals_any_case(reader.header().cell(c), {"y"});
    });
  }
  if (named.empty()) {
    return std::nullopt;
  }
  Columns best = columns_called(reader, {"label"});
  if (best.size() == 1) {
    return best[0];
  }
  best = columns_called(reader, {"label", "labels", "class", "category", "target", "y"});
  const std::size_t column = (best.empty() ? named : best).back();
  if (named.size() > 1) {
    notes.push_back(
        reader.doubt(reader.header().line,
                     fmt::format("cannot tell which of {} holds the label; set data.label_column",
                                 column_titles(reader, named))));
  }
  return column;
}

LabelColumns find_label_columns(const NodeTable& labels, const GraphFiles& keys,
                                std::vector<std::string>& notes) {
  const table::TableReader& reader = labels.reader();
  if (!keys.detect && reader.width() > 1) {
    return fixed_label_columns(reader);
  }
  const std::optional<std::size_t> named = named_label_column(reader, keys, notes);
  if (reader.width() < 2) {
    if (!named && node_name(reader, 0) >= NodeName::kId) {
      throw reader.error(first_line(reader),
                         fmt::format("expected labels, found only {}; add a column `label`",
                                     reader.describe_column(0)));
    }
    const bool has_pairs = reader.separator() && !reader.has_header() &&
                           std::ranges::any_of(reader.leading_rows(), [](const table::Row& row) {
                             return row.used_width() > 1;
                           });
    return has_pairs ? LabelColumns{0, 1} : LabelColumns{};
  }
  const std::size_t label = named ? *named : unnamed_label_column(reader, keys);
  Columns others = all_columns(reader);
  std::erase(others, label);
  const std::size_t node = labels.node_column(others);
  if (node == label) {
    throw reader.error(first_line(reader),
                       fmt::format("{} is both node and label; set data.node_column and "
                                   "data.label_column to different columns",
                                   reader.describe_column(node)));
  }
  return {node, label};
}

}  // namespace millrace::gnn::internal
