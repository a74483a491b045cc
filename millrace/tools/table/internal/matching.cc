#include "millrace/tools/table/internal/matching.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <set>

#include "millrace/base/counted.h"
#include "millrace/base/folded_name.h"
#include "millrace/tools/table/messages.h"

namespace millrace::table::internal {
namespace {

// Equal names first, then those that differ in case or punctuation. Repeated names match in order.
Positions match_by_name(const TableReader& reader, const Encoding& encoding,
                        std::vector<std::string>& notes) {
  const Row& header = reader.header();
  Positions positions(encoding.columns.size());
  std::vector<bool> is_taken(reader.width());
  for (const bool folds : {false, true}) {
    const auto key_of = [&](const std::string& name) { return folds ? folded_name(name) : name; };
    std::multimap<std::string, std::size_t> open;
    for (std::size_t position = 0; position < reader.width(); ++position) {
      if (!is_taken[position]) {
        open.emplace(key_of(header.fields[position]), position);
      }
    }
    for (std::size_t column = 0; column < positions.size(); ++column) {
      const std::string key = key_of(encoding.columns[column].name);
      const auto found = open.lower_bound(key);
      if (!positions[column] && found != open.end() && found->first == key) {
        positions[column] = found->second;
        is_taken[found->second] = true;
        open.erase(found);
      }
    }
  }
  std::vector<std::string> absent;
  for (std::size_t column = 0; column < positions.size(); ++column) {
    if (!positions[column] && encoding.columns[column].is_feature()) {
      absent.push_back(column_title(encoding.columns[column].name, column));
    }
  }
  std::vector<std::string> extra;
  for (std::size_t position = 0; position < reader.width(); ++position) {
    if (!is_taken[position]) {
      extra.push_back(column_title(header.fields[position], position));
    }
  }
  if (!absent.empty()) {
    throw reader.error(
        header.line,
        fmt::format("the header lacks features of the training data: {}{}", short_list(absent),
                    extra.empty() ? "" : "; its other columns are " + short_list(extra)));
  }
  if (!extra.empty()) {
    notes.push_back(
        note_at(reader.path(), header.line,
                "not in the training data, so not used as features: " + short_list(extra)));
  }
  return positions;
}

Positions match_by_position(const TableReader& reader, const Encoding& encoding,
                            std::vector<std::string>& notes) {
  using enum ColumnRole;
  const Row& first = reader.has_header() || reader.leading_rows().empty()
                         ? reader.header()
                         : reader.leading_rows()[0];
  const std::vector<std::set<ColumnRole>> omissions = {
      {}, {kLabel}, {kLabel, kId}, {kLabel, kId, kIgnored}};
  // Skips an index that the training file did not have.
  const std::string& name = reader.header().cell(0);
  const bool has_new_id =
      reader.has_header() && !encoding.find(kId) && (is_id_name(name) || is_index_name(name));
  // Empty fields at the end are missing values if that fits, and otherwise padding.
  for (const std::size_t width : {first.fields.size(), reader.width()}) {
    for (const std::set<ColumnRole>& omitted : omissions) {
      Positions positions;
      std::size_t count = has_new_id ? 1 : 0;
      for (const Column& column : encoding.columns) {
        positions.push_back(omitted.contains(column.role) ? std::nullopt : std::optional(count++));
      }
      if (count != width) {
        continue;
      }
      if (!omitted.empty() || reader.has_header() != encoding.has_header()) {
        notes.push_back(
            note_at(reader.path(), 0,
                    fmt::format("columns are matched by position{}",
                                omitted.empty()       ? ""
                                : omitted.size() == 1 ? ", without the label"
                                                      : ", without the label and unused columns")));
      }
      return positions;
    }
  }
  throw reader.error(
      first.line,
      fmt::format("expected the {} of the training data or all its {}, found {}",
                  counted(std::ranges::count_if(encoding.columns, &Column::is_feature), "feature"),
                  counted(std::ssize(encoding.columns), "column"),
                  counted(static_cast<int64_t>(reader.width()), "column")));
}

}  // namespace

Positions match_columns(const TableReader& reader, const Encoding& encoding,
                        std::vector<std::string>& notes) {
  return reader.has_header() && encoding.has_header() ? match_by_name(reader, encoding, notes)
                                                      : match_by_position(reader, encoding, notes);
}

}  // namespace millrace::table::internal
