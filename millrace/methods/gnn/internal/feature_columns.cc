// Decides which columns of the table of features hold the nodes' IDs and labels.
#include <fmt/format.h>

#include <algorithm>
#include <functional>
#include <limits>
#include <span>
#include <utility>

#include "millrace/methods/gnn/internal/graph_tables.h"
#include "millrace/methods/gnn/internal/label_columns.h"

namespace millrace::gnn::internal {
namespace {

bool counts_columns(const table::Row& row) {
  const int64_t first = row.cell(0) == "1" ? 1 : 0;
  int64_t size = 0;
  while (table::parse_whole_number(row.cell(size)) == first + size) {
    ++size;
  }
  return size >= 3 && size == static_cast<int64_t>(row.used_width());
}

// pandas' header 0, 1, 2, ... could be a node's features, unless these are fractions or bits.
bool has_feature_header(const table::TableReader& reader, bool detects,
                        std::vector<std::string>& notes) {
  const table::Row& below = reader.leading_rows()[0];
  if (!counts_columns(reader.has_header() ? reader.header() : below)) {
    // A row of numbers with a mistake is no header. Skipping it would renumber all nodes.
    const auto numbers = [](const table::Row& row) {
      return std::ranges::count_if(row.fields, [](const std::string& cell) {
        return table::parse_any_number(cell).has_value();
      });
    };
    const auto width = static_cast<int64_t>(reader.width());
    const bool has_mistake = numbers(below) == width && 2 * numbers(reader.header()) > width &&
                             node_name(reader, 0) == NodeName::kNone &&
                             !is_class_name(reader.header().cell(reader.width() - 1));
    return reader.has_header() && !has_mistake;
  }
  const auto is_count = [](const std::string& cell) { return table::parse_whole_number(cell) > 1; };
  const bool is_header =
      detects && reader.has_header() && std::ranges::none_of(below.fields, is_count);
  notes.push_back(reader.doubt(first_line(reader),
                               "cannot tell whether this row numbers the columns or is a node; set "
                               "data.header to true or false"));
  return is_header;
}

// Those that no key has given a role.
Columns open_columns(const table::TableReader& reader, const table::FitOptions& options) {
  Columns open = all_columns(reader);
  const auto remove = [&](const std::vector<std::string>& names, const char* key) {
    for (const std::string& name : names) {
      std::erase(open, reader.find_column(name, key));
    }
  };
  remove(options.columns, "data.columns");
  remove(options.drop_columns, "data.drop_columns");
  remove(options.text_columns, "data.text_columns");
  if (!options.label_column.empty()) {
    remove({options.label_column}, "data.label_column");
  }
  if (!options.id_column.empty() && options.id_column != "none") {
    remove({options.id_column}, "data.id_column");
  }
  return open;
}

// Compares the columns that may hold IDs, and the row numbers, with the IDs in the edges.
class IdColumnFinder {
 public:
  IdColumnFinder(table::TableReader& reader, const Columns& open) : reader_(reader) {
    const std::size_t first = node_name(reader, 0) == NodeName::kIndex ? 1 : 0;
    for (const std::size_t column : open) {
      const NodeName name = node_name(reader, column);
      const bool stands_out = name != NodeName::kNone || column == first ||
                              !table::parse_any_number(reader.leading_rows()[0].cell(column));
      if (name >= NodeName::kId ||
          (stands_out && reader.width() > 1 && may_hold_ids(reader, column))) {
        candidates_.push_back({column, name});
      }
    }
  }

  // Sets id_column, and drops the other columns of IDs.
  void choose(const GraphTables& tables, table::FitOptions& options,
              std::vector<std::string>& notes) && {
    constexpr int64_t kEdgesCompared = 10000;
    options.id_column = "none";
    if (candidates_.empty()) {
      return;
    }
    if (candidates_.size() > 1 || candidates_[0].name < NodeName::kId) {
      // Only the last node tells unnamed IDs from 1 from row numbers.
      const bool is_named = candidates_[0].name != NodeName::kNone;
      count_matches(NodeIds(
          ids_in_edges(tables, is_named ? kEdgesCompared : std::numeric_limits<int64_t>::max())));
    }
    const Candidate& best = candidates_[0];
    const bool is_id = beats_row_numbers(best);
    if (is_id) {
      check_no_tie();
      options.id_column = position_key(best.column);
    }
    for (const Candidate& other : std::span(candidates_).subspan(is_id ? 1 : 0)) {
      if (other.name != NodeName::kNone) {
        options.drop_columns.push_back(position_key(other.column));
      }
      const bool has_the_ids = num_ids_ > 2 && other.matches + 1 >= num_ids_;
      if ((!is_id || best.name == NodeName::kIndex) &&
          (has_the_ids || other.name > NodeName::kIndex)) {
        notes.push_back(
            reader_.doubt(first_line(reader_),
                          fmt::format("cannot tell whether the edges refer to the values of {}; "
                                      "set data.id_column to {}, another column or \"none\"",
                                      reader_.describe_column(other.column), other.column + 1)));
      }
    }
  }

 private:
  struct Candidate {
    std::size_t column = 0;
    NodeName name = NodeName::kNone;
    int64_t matches = 0;
  };

  // A few unknown nodes in the edges must not outweigh a column's name.
  std::pair<bool, NodeName> rank(const Candidate& candidate) const {
    return {2 * candidate.matches > num_ids_, candidate.name};
  }

  // Also sorts the candidates, the best first.
  void count_matches(const NodeIds& ids) {
    num_ids_ = ids.size();
    int64_t index = 0;
    for (table::Row row; reader_.next(row); ++index) {
      row_matches_ += ids.find(std::to_string(index)) ? 1 : 0;
      for (Candidate& candidate : candidates_) {
        candidate.matches += ids.find(row.cell(candidate.column)) ? 1 : 0;
      }
    }
    std::ranges::stable_sort(candidates_, std::greater(),
                             [this](const Candidate& c) { return std::pair(rank(c), c.matches); });
  }

  bool beats_row_numbers(const Candidate& candidate) const {
    if (candidate.name == NodeName::kNone) {
      return rank(candidate).first && candidate.matches > row_matches_;
    }
    return candidate.name >= NodeName::kId || candidate.matches >= row_matches_;
  }

  void check_no_tie() const {
    const Candidate& best = candidates_[0];
    for (const Candidate& other : candidates_) {
      const auto differs = [&](const table::Row& row) {
        return row.cell(other.column) != row.cell(best.column);
      };
      if (other.name == best.name && other.matches == best.matches &&
          std::ranges::any_of(reader_.leading_rows(), differs)) {
        throw reader_.error(
            first_line(reader_),
            fmt::format("cannot tell which of {} holds the nodes' IDs; set data.id_column",
                        column_titles(reader_, {best.column, other.column})));
      }
    }
  }

  table::TableReader& reader_;
  std::vector<Candidate> candidates_;
  int64_t num_ids_ = 0;
  int64_t row_matches_ = 0;
};

void set_aside_labels(const table::TableReader& reader, const GraphTables& tables,
                      table::FitOptions& options, std::vector<std::string>& notes) {
  options.label_column.clear();
  if (tables.labels != tables.features) {
    for (const std::size_t column : open_columns(reader, options)) {
      if (table::equals_any_case(reader.header().cell(column), {"label", "class"})) {
        options.drop_columns.push_back(position_key(column));
      }
    }
    return;
  }
  const std::optional<std::size_t> label = named_label_column(reader, tables.keys, notes);
  if (!label) {
    throw reader.error(first_line(reader),
                       "found no labels; set data.labels to their table, or data.label_column to a "
                       "column of this one");
  }
  options.label_column = position_key(*label);
}

}  // namespace

table::FitOptions feature_options(const GraphTables& tables, std::vector<std::string>& notes) {
  table::FitOptions options = tables.keys.fit;
  options.features_only = true;
  options.table = graph_format(options.table);
  options.table.header_needs_known_name = false;
  const auto open = [&] {
    table::TableReader reader({tables.features}, options.table);
    if (reader.leading_rows().empty()) {
      throw reader.error(0, "expected a row of features for each node, found none");
    }
    options.table.rows.separator = reader.separator();  // later passes need not detect it
    return reader;
  };
  if (!options.table.header && !has_feature_header(open(), tables.keys.detect, notes)) {
    options.table.header = false;
  }
  if (tables.keys.detect) {
    table::TableReader reader = open();
    set_aside_labels(reader, tables, options, notes);
    if (options.id_column.empty()) {
      IdColumnFinder(reader, open_columns(reader, options)).choose(tables, options, notes);
    }
  }
  return options;
}

}  // namespace millrace::gnn::internal
