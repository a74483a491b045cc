#include "millrace/tools/table/internal/header.h"

#include <algorithm>
#include <map>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/base/folded_name.h"
#include "millrace/tools/table/cells.h"
#include "millrace/tools/table/internal/separator.h"

namespace millrace::table::internal {
namespace {

struct CellCounts {
  std::size_t numbers = 0;
  std::size_t texts = 0;

  void add(const std::string& cell) {
    if (!is_missing_number(cell)) {
      ++(parse_any_number(cell) ? numbers : texts);
    }
  }
};

std::size_t num_filled(const Row& row) {
  return row.fields.size() - static_cast<std::size_t>(std::ranges::count(row.fields, ""));
}

// Whether the first column holds distinct whole numbers or names.
bool starts_with_keys(std::span<const Row> rows) {
  std::set<std::string_view> keys;
  return std::ranges::all_of(rows, [&](const Row& row) {
    const std::string& key = row.cell(0);
    return !key.empty() && (parse_whole_number(key) || !parse_any_number(key)) &&
           keys.insert(key).second;
  });
}

class HeaderFinder {
 public:
  HeaderFinder(std::span<const Row> rows, const TableOptions& options)
      : rows_(rows), options_(options) {
    const std::span<const Row> body = rows.subspan(rows.size() / 2);
    std::vector<std::size_t> widths;
    for (const Row& row : body) {
      widths.push_back(row.used_width());
    }
    std::ranges::sort(widths);
    width_ = widths[widths.size() / 2];
    for (std::size_t column = 0; column < width_; ++column) {
      CellCounts counts;
      for (const Row& row : body) {
        counts.add(row.cell(column));
      }
      is_numeric_.push_back(counts.numbers > 0 && counts.numbers >= 3 * counts.texts);
      has_numbers_ = has_numbers_ || is_numeric_.back();
    }
    for (const std::string& name : options.known_names) {
      if (!parse_number(name)) {
        known_names_.insert(folded_name(name));
      }
    }
    known_names_.insert(options.data_names.begin(), options.data_names.end());
    known_names_.erase("");
  }

  TableStart find() const {
    for (const auto& test : options_.data_tests) {
      for (std::size_t index = 0; index < rows_.size(); ++index) {
        if (std::ranges::any_of(rows_[index].fields, test)) {
          return find_above(index);
        }
      }
    }
    return find_by_types();
  }

 private:
  TableStart find_above(std::size_t data) const {
    for (std::size_t below = data; below > 0; --below) {
      if (rows_[below - 1].used_width() > 1 && has_known_name(below - 1)) {
        return {below - 1, below};
      }
    }
    if (data == 0 || num_filled(rows_[data - 1]) < 2 ||
        rows_[data - 1].fields.size() < rows_[data].used_width()) {
      return {std::nullopt, data};
    }
    return {data - 1, data, !rows_[data - 1].cell(0).empty()};
  }

  TableStart find_by_types() const {
    if (const std::optional<std::size_t> names = find_names_above_numbers();
        names && options_.header != false) {
      std::size_t data = *names + 1;
      while (data + 1 < rows_.size() && is_units(data)) {
        ++data;
      }
      return {names, data};
    }
    const std::size_t first = count_titles();
    if (options_.pads_header && options_.header != false && first > 0 &&
        num_filled(rows_[first - 1]) > 1 && has_known_name(first - 1) && !has_known_name(first)) {
      return {first - 1, first};
    }
    if (options_.header) {
      return *options_.header ? TableStart{first, first + 1} : TableStart{std::nullopt, first};
    }
    const bool is_named = has_known_name(first);
    const bool is_numbered = numbers_the_columns(first);
    if (!is_named && !is_numbered && !is_above_index(first) && !differs_from_data(first) &&
        !has_ascending_names(first)) {
      return {std::nullopt, first};
    }
    const CellCounts counts = in_numeric_columns(rows_[first]);
    const bool ends_in_label = is_label_name(rows_[first].fields.back());
    const bool is_certain = counts.numbers == 0 ||
                            (is_named && (counts.texts > 0 || ends_in_label)) ||
                            (is_numbered && (is_named || rows_[first].cell(0).empty()));
    return {first, first + 1, !is_certain};
  }

  CellCounts in_numeric_columns(const Row& row) const {
    CellCounts counts;
    for (std::size_t column = 0; column < std::min(width_, row.fields.size()); ++column) {
      if (is_numeric_[column]) {
        counts.add(row.fields[column]);
      }
    }
    return counts;
  }

  // scikit-learn's files start with the numbers of rows and features, and the names of the classes.
  bool is_size_line(const Row& row) const {
    return &row == rows_.data() && width_ > 3 && row.cell(1) == std::to_string(width_ - 1) &&
           parse_whole_number(row.cell(0)) >= std::ssize(rows_) - 2 &&
           std::none_of(row.fields.begin() + 2, row.fields.end(),
                        [](const std::string& cell) { return parse_number(cell).has_value(); }) &&
           is_numeric_[2];
  }

  bool is_wide(const Row& row) const {
    return row.used_width() >= width_ || (row.used_width() > 2 && 2 * num_filled(row) > width_);
  }

  bool is_title(const Row& row) const {
    const CellCounts counts = in_numeric_columns(row);
    if (is_size_line(row) || (is_comment(row.cell(0)) && counts.texts > 0)) {
      return true;
    }
    if (parse_any_number(row.cell(0)) || is_missing(row.cell(0))) {
      return false;
    }
    if (row.fields.size() != rows_.back().fields.size() && row.used_width() > width_) {
      return counts.texts > 0;
    }
    return !is_wide(row) && (row.fields.size() < width_ || counts.texts > 0 ||
                             (!has_numbers_ && width_ > 2 && num_filled(row) == 1));
  }

  std::size_t count_titles() const {
    if (options_.header == true && has_numbers_ && rows_[0].used_width() == width_ && width_ > 1) {
      return 0;
    }
    std::size_t count = 0;
    while (count + 1 < rows_.size() && is_title(rows_[count])) {
      ++count;
    }
    if (has_numbers_ || options_.header == false) {
      return count;
    }
    // Above a narrow table of text, only a header further down shows that a row is a title.
    for (std::size_t index = count; index < std::min(count + 4, rows_.size()); ++index) {
      if (has_known_name(index) && is_wide(rows_[index])) {
        return index;
      }
      if (num_filled(rows_[index]) > (width_ == 1 && index > count ? 0U : 1U)) {
        break;
      }
    }
    return count;
  }

  // Whether the cell's text is also in a later row, other than one or two copies of its own.
  bool recurs(std::size_t index, std::size_t column) const {
    const Row& own = rows_[index];
    int copies = 0;
    return !own.cell(column).empty() &&
           std::ranges::any_of(rows_.subspan(index + 1), [&](const Row& row) {
             return row.cell(column) == own.cell(column) &&
                    (row.fields != own.fields || ++copies > 2);
           });
  }

  bool shares_a_value(std::size_t index) const {
    for (std::size_t column = 0; column < width_; ++column) {
      if (!is_missing_number(rows_[index].cell(column)) && recurs(index, column)) {
        return true;
      }
    }
    return false;
  }

  bool is_units(std::size_t index) const {
    const CellCounts counts = in_numeric_columns(rows_[index]);
    const bool has_dash = std::ranges::count(rows_[index].fields, "-") > 0;
    return (counts.texts > 0 || has_dash) && counts.numbers == 0 && !shares_a_value(index);
  }

  bool has_known_name(std::size_t index) const {
    for (std::size_t column = 0; column < rows_[index].fields.size(); ++column) {
      const std::string& cell = rows_[index].fields[column];
      if ((is_label_name(cell) || is_one_of(cell, {"id"}) ||
           known_names_.contains(folded_name(cell))) &&
          !recurs(index, column)) {
        return true;
      }
    }
    return false;
  }

  // Titles, group names and units fill fewer columns than the header, or repeat themselves.
  std::size_t header_score(std::size_t index) const {
    const Row& row = rows_[index];
    std::set<std::string_view> names(row.fields.begin(), row.fields.end());
    names.erase("");
    const bool fits = row.used_width() <= rows_.back().fields.size();
    const bool touches_next = index + 1 < rows_.size() && rows_[index + 1].line == row.line + 1;
    return (fits ? 4 * names.size() : 0) + (has_known_name(index) ? 6 : 0) +
           (touches_next ? 1 : 0) + (is_comment(row.cell(0)) ? 1 : 3);
  }

  std::optional<std::size_t> find_names_above_numbers() const {
    std::optional<std::size_t> best;
    for (std::size_t index = 0; has_numbers_ && index <= rows_.size() / 2; ++index) {
      const Row& row = rows_[index];
      const CellCounts counts = in_numeric_columns(row);
      const bool names_all_but_index = row.fields.size() > 1 &&
                                       num_filled(row) + 1 == rows_.back().fields.size() &&
                                       counts.numbers == 0;
      if (is_size_line(row) || !(is_wide(row) || names_all_but_index)) {
        continue;
      }
      if (counts.texts <= counts.numbers) {
        if (is_title(row)) {
          continue;
        }
        break;
      }
      const bool is_remark =
          is_comment(row.cell(0)) && row.fields.size() != rows_.back().fields.size();
      if (!is_remark && (!best || header_score(index) > header_score(*best))) {
        best = index;
      }
    }
    return best;
  }

  // Whether the row lacks only its first cell, and all later rows have a key of their own there.
  bool is_above_index(std::size_t index) const {
    const std::span<const Row> below = rows_.subspan(index + 1);
    return rows_[index].cell(0).empty() && num_filled(rows_[index]) + 1 >= width_ &&
           below.size() > 2 && starts_with_keys(below) && !has_text_of_data(index);
  }

  bool has_text_of_data(std::size_t index) const {
    for (std::size_t column = 0; column < width_; ++column) {
      if (!is_numeric_[column] && !is_missing(rows_[index].cell(column)) && recurs(index, column)) {
        return true;
      }
    }
    return false;
  }

  // pandas calls unnamed columns 0, 1, 2, ..., after the empty name of its index.
  bool numbers_the_columns(std::size_t index) const {
    const Row& row = rows_[index];
    const std::size_t first = row.cell(0).empty() ? 1 : 0;
    const std::size_t from = row.cell(0) == "1" ? 1 : 0;
    std::size_t end = first;
    while (row.cell(end) == std::to_string(end - first + from)) {
      ++end;
    }
    if (end == first || end + 1 < row.used_width() ||
        (end < row.used_width() && (is_numeric_cell(row.cell(end)) || recurs(index, end)))) {
      return false;
    }
    const auto differs = [&](const Row& below) {
      return below.cell(first).find('.') != std::string::npos ||
             !is_numeric_cell(below.cell(end - 1));
    };
    const std::span<const Row> below = rows_.subspan(index + 1);
    const std::vector<std::string>& given = options_.known_names;
    const bool has_given_name =
        from == 0 && std::ranges::find_first_of(row.fields, given) != row.fields.end();
    const bool ends_in_no_class = !recurs(index, end - 1) && has_fixed_values(index, end - 1);
    const bool fits_a_sample_table =
        !options_.header_needs_known_name && end >= 2 &&
        (has_given_name || ends_in_no_class || is_above_fractions(index));
    return !below.empty() && (first == 1 || end >= 5 + from || fits_a_sample_table ||
                              (end >= 3 && std::ranges::all_of(below, differs)));
  }

  // Whether some column has a decimal point in every later row.
  bool is_above_fractions(std::size_t index) const {
    const std::span<const Row> below = rows_.subspan(index + 1);
    for (std::size_t column = 0; below.size() >= 8 && column < width_; ++column) {
      const auto has_point = [column](const Row& row) {
        return row.cell(column).find('.') != std::string::npos;
      };
      if (is_numeric_[column] && std::ranges::all_of(below, has_point)) {
        return true;
      }
    }
    return false;
  }

  // Years or wavelengths, the last of which is none of the classes below it.
  bool has_ascending_names(std::size_t index) const {
    if (options_.header_needs_known_name || width_ < 3) {
      return false;
    }
    for (std::size_t column = 1; column < width_; ++column) {
      const std::optional<double> before = parse_number(rows_[index].cell(column - 1));
      if (!before || parse_number(rows_[index].cell(column)).value_or(*before) <= *before) {
        return false;
      }
    }
    return !recurs(index, width_ - 1) && has_fixed_values(index, width_ - 1);
  }

  static bool is_numeric_cell(const std::string& cell) {
    return parse_any_number(cell).has_value();
  }

  // Whether the later rows repeat their values so often that a new one is unlikely.
  bool has_fixed_values(std::size_t index, std::size_t column) const {
    const std::span<const Row> below = rows_.subspan(index + 1);
    std::map<std::string_view, int> counts;
    for (const Row& row : below) {
      ++counts[row.cell(column)];
    }
    const auto single =
        std::ranges::count_if(counts, [](const auto& entry) { return entry.second == 1; });
    return below.size() >= 8 && 20 * single <= std::ssize(below);
  }

  // For a header whose names are partly numbers, such as years, or that is above text only.
  bool differs_from_data(std::size_t index) const {
    if (!has_numbers_) {
      return !options_.header_needs_known_name && !shares_a_value(index) &&
             std::ranges::none_of(rows_[index].fields, is_numeric_cell);
    }
    const Row& row = rows_[index];
    const bool may_be_names = !options_.header_needs_known_name &&
                              std::set(row.fields.begin(), row.fields.end()).size() >= width_;
    bool differs = in_numeric_columns(row).texts > 0;
    for (std::size_t column = 0; may_be_names && column < width_; ++column) {
      differs = differs || (!is_numeric_[column] && !is_missing(row.cell(column)) &&
                            has_fixed_values(index, column));
    }
    return differs && !has_text_of_data(index);
  }

  std::span<const Row> rows_;
  const TableOptions& options_;
  std::size_t width_ = 0;  // of a typical data row
  std::vector<bool> is_numeric_;
  bool has_numbers_ = false;
  std::set<std::string> known_names_;  // folded
};

}  // namespace

TableStart find_table_start(std::span<const Row> rows, const TableOptions& options) {
  if (!options.detect) {
    return options.header.value_or(true) ? TableStart{0, 1} : TableStart{};
  }
  return HeaderFinder(rows, options).find();
}

bool starts_with_data(const Row& row, const TableOptions& options) {
  return !options.data_tests.empty() && options.data_tests.front()(row.cell(0));
}

bool lacks_index_name(const Row& header, std::span<const Row> data, const TableOptions& options) {
  for (std::size_t i = 0; options.pads_header && i < data.size(); ++i) {
    // The first name belongs to the first column if the second cannot hold IDs.
    const bool names_ids = is_id_name(header.cell(0)) ||
                           std::ranges::count(options.known_names, folded_name(header.cell(0))) > 0;
    const bool has_fraction = parse_number(data[i].cell(1)) && !parse_whole_number(data[i].cell(1));
    if (data[i].cell(0) != std::to_string(i + 1) || (names_ids && has_fraction)) {
      return false;
    }
  }
  const std::size_t width = header.fields.size() + 1;
  if (!options.data_tests.empty() && !data.empty()) {
    const auto named = std::ranges::find_if(header.fields, [&](const std::string& name) {
      return std::ranges::count(options.data_names, folded_name(name)) > 0;
    });
    const auto column = static_cast<std::size_t>(named - header.fields.begin());
    const auto& is_data = options.data_tests.front();
    return data[0].fields.size() == width && !is_data(data[0].cell(column)) &&
           is_data(data[0].cell(column + 1));
  }
  return data.size() > 1 && data[0].used_width() == width && starts_with_keys(data) &&
         std::ranges::all_of(data, [&](const Row& row) { return row.fields.size() == width; });
}

}  // namespace millrace::table::internal
