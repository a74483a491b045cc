// A row per node: in the nodes' order, or in any order with a column of IDs.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <iterator>
#include <optional>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/methods/gnn/internal/feature_writer.h"
#include "millrace/methods/gnn/internal/graph_tables.h"
#include "millrace/methods/gnn/internal/node_table.h"
#include "millrace/tools/table/fit.h"
#include "millrace/tools/table/messages.h"
#include "millrace/tools/table/row_encoder.h"

namespace millrace::gnn::internal {
namespace {

// All columns but those of nodes are numbers, and none may be missing.
table::Encoding fixed_encoding(const table::TableReader& reader) {
  table::Encoding encoding;
  encoding.missing.given.emplace();
  for (const std::size_t column : all_columns(reader)) {
    encoding.columns.push_back(
        {reader.header().cell(column), table::ColumnRole::kNumber, std::nan("")});
  }
  const Columns nodes = fixed_node_columns(reader);
  for (const std::size_t column : nodes) {
    encoding.columns[column].role =
        column == nodes.back() ? table::ColumnRole::kId : table::ColumnRole::kIgnored;
  }
  return encoding;
}

bool may_be_matrix(const table::FitOptions& options) {
  return options.table.header == false && options.id_column == "none" &&
         options.label_column.empty() && options.columns.empty() && options.drop_columns.empty() &&
         options.text_columns.empty() && !options.missing.given;
}

struct IdCells {
  std::vector<std::string> ids;
  std::vector<int> lines;
};

// Fills `rows.nodes`, and returns its inverse.
std::vector<Node> match_rows(const table::TableReader& reader, const IdCells& cells,
                             const NodeIds& ids, FeatureRows& rows) {
  std::vector<Node> row_of_node(cells.ids.size(), -1);
  for (Node row = 0; row < std::ssize(cells.ids); ++row) {
    rows.nodes.push_back(ids.find(cells.ids[row]).value());
    if (const Node earlier = std::exchange(row_of_node[rows.nodes.back()], row); earlier >= 0) {
      throw reader.error(
          cells.lines[row],
          fmt::format("{}: node {} is also on line {}; keep one row, or set data.id_column",
                      reader.describe_column(*rows.id_column), in_quotes(cells.ids[row]),
                      cells.lines[earlier]));
    }
  }
  return row_of_node;
}

// Keeps `rows.id_column` if the encoding has no ID.
void locate_columns(const GraphTables& tables, const table::TableReader& reader,
                    const table::RowEncoder& encoder, FeatureRows& rows) {
  const auto locate = [&](table::ColumnRole role, const char* what) {
    const std::optional<std::size_t> position = encoder.position(role);
    if (!position) {
      throw reader.error(
          first_line(reader),
          fmt::format("the table lacks the {} column of the training data; restore it", what));
    }
    return position;
  };
  if (rows.encoding.find(table::ColumnRole::kId)) {
    rows.id_column = locate(table::ColumnRole::kId, "ID");
  }
  if (tables.labels == tables.features) {
    rows.label_column = locate(table::ColumnRole::kLabel, "label");
  }
}

void store_features(const GraphTables& tables, const LoadOptions& load, FeatureRows& rows,
                    GraphParts& parts) {
  const auto width = static_cast<int64_t>(rows.encoding.num_features());
  if (width < 1 || width > kMaxFeatures) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("expected 1 to {} features, found {}; choose them in data.columns",
                            format_count(kMaxFeatures), format_count(width)))
        .in_file(tables.features);
  }
  table::TableReader reader({tables.features}, rows.format);
  table::RowEncoder encoder(reader, rows.encoding);
  locate_columns(tables, reader, encoder, rows);
  const std::optional<std::size_t> id_column = rows.id_column;
  std::vector<float> values(rows.encoding.num_features());
  FeatureWriter writer(std::ssize(values));
  IdCells cells;
  for (table::Row row; reader.next(row);) {
    if (writer.num_rows() == kMaxNodes) {
      throw reader.error(row.line,
                         fmt::format("a graph may have at most {} nodes", format_count(kMaxNodes)));
    }
    if (!tables.keys.detect) {  // every comma is a decimal comma
      for (std::string& cell : row.fields) {
        std::ranges::replace(cell, ',', '.');
      }
    }
    std::ranges::transform(encoder.features(row), values.begin(),
                           [](double value) { return static_cast<float>(value); });
    if (std::ranges::any_of(values, [](float value) { return std::isnan(value); })) {
      throw reader.error(row.line,
                         "a value is missing, and this run has stored no replacement; fill it in");
    }
    writer.add(values);
    if (id_column) {
      cells.ids.push_back(id_in(reader, row, *id_column));
      cells.lines.push_back(row.line);
    }
  }
  parts.notes.push_back(table::note_at(tables.features, 0,
                                       (id_column ? "" : "ID: row number from 0; ") +
                                           join(table::describe_columns(rows.encoding), "; ")));
  std::ranges::move(encoder.notes(), std::back_inserter(parts.notes));
  parts.ids =
      id_column ? NodeIds(cells.ids, reader.header().cell(*id_column)) : NodeIds(writer.num_rows());
  std::move(writer).finish(load, match_rows(reader, cells, parts.ids, rows), parts);
}

}  // namespace

FeatureRows read_feature_table(const GraphTables& tables, const LoadOptions& load,
                               GraphParts& parts) {
  const table::FitOptions options = feature_options(tables, parts.notes);
  FeatureRows rows{options.table};
  if (!tables.keys.detect) {
    rows.format.decimal = '.';
  }
  if (load.stored != nullptr && load.stored->features) {
    rows.encoding = *load.stored->features;
    rows.format.fallback_decimal = rows.encoding.decimal;
    if (!options.id_column.empty() && options.id_column != "none") {
      rows.id_column = table::TableReader({tables.features}, rows.format)
                           .find_column(options.id_column, "data.id_column");
    }
    store_features(tables, load, rows, parts);
    return rows;
  }
  const bool may_fit = tables.keys.detect && load.stored == nullptr;
  // The largest tables are plain matrices, which need neither of the two passes of fitting.
  if (!may_fit || may_be_matrix(options)) {
    try {
      rows.encoding = fixed_encoding(table::TableReader({tables.features}, rows.format));
      store_features(tables, load, rows, parts);
      return rows;
    } catch (const Error& error) {
      if (!may_fit || error.code() != ErrorCode::kBadFile) {
        throw;
      }
    }
  }
  table::FittedTable fitted = table::fit_table({tables.features}, options);
  rows.encoding = std::move(fitted.encoding);
  parts.encoding.features = rows.encoding;
  std::ranges::move(fitted.notes, std::back_inserter(parts.notes));
  store_features(tables, load, rows, parts);
  return rows;
}

void warn_of_label_among_features(const std::string& path, const FeatureRows& rows,
                                  GraphParts& parts) {
  constexpr int64_t kMinLabels = 10;  // fewer may agree by chance
  table::TableReader reader({path}, rows.format);
  Columns copies = all_columns(reader);
  std::erase_if(copies, [&](std::size_t c) { return !rows.encoding.columns.at(c).is_feature(); });
  int64_t compared = 0;
  table::Row row;
  for (int64_t index = 0; index < parts.ids.size() && !copies.empty() && reader.next(row);
       ++index) {
    if (const int32_t label = parts.labels[rows.node(index)]; label != kUnlabelled) {
      ++compared;
      std::erase_if(copies, [&](std::size_t c) {
        return table::parse_whole_number(row.cell(c)) != label &&
               (parts.class_names.empty() || row.cell(c) != parts.class_names[label]);
      });
    }
  }
  if (!copies.empty() && compared >= kMinLabels) {
    parts.notes.push_back(
        table::warning_at(path, first_line(reader),
                          reader.describe_column(copies[0]) +
                              " is a feature, but equals the label; name it in data.drop_columns"));
  }
}

}  // namespace millrace::gnn::internal
