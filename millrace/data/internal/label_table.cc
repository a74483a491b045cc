#include "millrace/data/internal/label_table.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <filesystem>
#include <iterator>
#include <optional>
#include <set>
#include <span>
#include <unordered_map>
#include <utility>

#include "millrace/base/csv.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/base/text_file.h"
#include "millrace/data/internal/folded_name.h"

namespace millrace::internal {
namespace {

// The header and the columns are found from this many rows.
constexpr std::size_t kLeadingRows = 200;

// As folded_name gives them.
constexpr auto kFileHeaders = std::to_array<std::string_view>(
    {"file", "filename", "filepath", "fname", "path", "image", "imagefile", "imageid", "imagename",
     "imagepath", "img", "imgname", "imgpath"});
constexpr auto kLabelHeaders =
    std::to_array<std::string_view>({"label", "labels", "labelid", "labelname", "class", "classid",
                                     "classlabel", "classname", "category", "target"});
constexpr auto kIndexHeaders =
    std::to_array<std::string_view>({"", "unnamed0", "index", "idx", "row"});

bool is_one_of(const std::string& cell, std::span<const std::string_view> headers) {
  return std::ranges::find(headers, folded_name(cell)) != headers.end();
}

const std::string& cell_of(const CsvRow& row, std::size_t column) {
  static const std::string empty;
  return column < row.fields.size() ? row.fields[column] : empty;
}

// Without the empty fields at its end.
std::size_t used_width(const CsvRow& row) {
  std::size_t width = row.fields.size();
  while (width > 0 && row.fields[width - 1].empty()) {
    --width;
  }
  return width;
}

// Reads the table with one separator.
class LabelTableParser {
 public:
  LabelTableParser(std::string_view content, char separator, const std::string& file,
                   const LabelTableOptions& options)
      : reader_(content, separator, file), separator_(separator), file_(file), options_(options) {}

  LabelTable parse() && {
    while (leading_.size() < kLeadingRows) {
      std::optional<CsvRow> row = reader_.next();
      if (!row) {
        break;
      }
      rejoin_file_name(*row);
      leading_.push_back(std::move(*row));
    }
    find_header();
    if (!leading_.empty()) {
      file_column_ = find_file_column();
      label_column_ = find_label_column();
    }
    for (const CsvRow& row : leading_) {
      add(row);
    }
    while (std::optional<CsvRow> row = reader_.next()) {
      if (used_width(*row) > width_) {
        rejoin_file_name(*row);
      }
      add(*row);
    }
    if (table_.rows.empty()) {
      throw error(0, "expected rows with an image file and its label, found none");
    }
    return std::move(table_);
  }

 private:
  Error error(int line, const std::string& message) const {
    return Error(ErrorCode::kBadFile, message).in_file(file_, line);
  }

  // The file as written, with Windows' separators replaced, or with its extension added.
  std::optional<std::string> find_image(std::string cell) const {
    if (cell.empty() || options_.is_file(cell)) {
      return cell.empty() ? std::nullopt : std::optional(cell);
    }
    std::ranges::replace(cell, '\\', '/');
    for (const char* extension : {"", ".png", ".jpg", ".jpeg", ".PNG", ".JPG", ".JPEG"}) {
      if (options_.is_file(cell + extension)) {
        return cell + extension;
      }
    }
    return std::nullopt;
  }

  // True for a missing image too, so that its row is reported and not taken for a title.
  bool is_image_name(const std::string& cell) const {
    return has_image_extension(cell) ||
           (!cell.empty() && !has_extension(cell, {".csv", ".tsv", ".txt", ".xlsx"}) &&
            options_.is_file(cell));
  }

  // A file name may contain commas without quotes if the label is the only other field.
  void rejoin_file_name(CsvRow& row) const {
    if (separator_ != ',' || row.fields.size() < 3) {
      return;
    }
    const std::vector<std::string> parts(row.fields.begin(), row.fields.end() - 1);
    for (const char* comma : {",", ", "}) {
      if (const std::string name = join(parts, comma); options_.is_file(name)) {
        row.fields = {name, row.fields.back()};
        return;
      }
    }
  }

  bool is_header(const CsvRow& row) const {
    const auto known = [this](const std::string& cell) {
      return !cell.empty() && (is_one_of(cell, kFileHeaders) || is_one_of(cell, kLabelHeaders) ||
                               cell == options_.file_column || cell == options_.label_column);
    };
    return used_width(row) > 1 && std::ranges::any_of(row.fields, known);
  }

  // Sets header_ and width_, and removes the header and what is above it from leading_.
  void find_header() {
    const auto first_with = [this](const auto& test) {
      return std::ranges::find_if(
          leading_, [&](const CsvRow& row) { return std::ranges::any_of(row.fields, test); });
    };
    auto data = first_with([this](const std::string& cell) { return is_image_name(cell); });
    if (data == leading_.end()) {
      data = first_with([this](const std::string& cell) { return find_image(cell).has_value(); });
    }
    const auto header = std::find_if(std::make_reverse_iterator(data), leading_.rend(),
                                     [this](const CsvRow& row) { return is_header(row); });
    if (header != leading_.rend()) {
      header_ = *header;
      data = header.base();
      width_ = header_.fields.size();
    } else if (data == leading_.end()) {
      data = leading_.begin();
    } else if (data != leading_.begin()) {
      header_ = *(data - 1);
      table_.notes.push_back(fmt::format(
          "{}: the first image is in line {}; the lines above it are skipped", file_, data->line));
    }
    leading_.erase(leading_.begin(), data);
    if (width_ == 0) {
      for (const CsvRow& row : leading_) {
        width_ = std::max(width_, used_width(row));
      }
    } else if (lacks_index_header()) {
      header_.fields.insert(header_.fields.begin(), "");
      ++width_;
    }
  }

  // R's write.table gives the column of row names no header.
  bool lacks_index_header() const {
    const auto file = static_cast<std::size_t>(
        std::ranges::find_if(
            header_.fields, [](const std::string& cell) { return is_one_of(cell, kFileHeaders); }) -
        header_.fields.begin());
    return !leading_.empty() && file < width_ && leading_[0].fields.size() == width_ + 1 &&
           !is_image_name(leading_[0].fields[file]) && is_image_name(leading_[0].fields[file + 1]);
  }

  std::string column_names(const std::vector<std::size_t>& columns) const {
    constexpr std::size_t kMaxListed = 10;
    std::vector<std::string> names;
    for (std::size_t i = 0; i < std::min(columns.size(), kMaxListed); ++i) {
      const std::string& name = cell_of(header_, columns[i]);
      names.push_back(name.empty() ? std::to_string(columns[i] + 1) : in_quotes(name));
    }
    return join(names, ", ") + (columns.size() > kMaxListed ? ", ..." : "");
  }

  template <typename Test>
  std::vector<std::size_t> columns_where(const Test& test) const {
    std::vector<std::size_t> columns;
    for (std::size_t column = 0; column < width_; ++column) {
      if (test(column)) {
        columns.push_back(column);
      }
    }
    return columns;
  }

  std::size_t only_column(const std::vector<std::size_t>& columns, const char* what) const {
    if (columns.size() > 1) {
      throw error(header_.line > 0 ? header_.line : leading_[0].line,
                  fmt::format("cannot tell which of the columns {0} holds the {1}; give one the "
                              "header `{1}`, or set data.{1}_column to its header",
                              column_names(columns), what));
    }
    return columns.front();
  }

  std::size_t named_column(const std::string& name, const char* what) const {
    std::vector<std::size_t> columns =
        columns_where([&](std::size_t c) { return cell_of(header_, c) == name; });
    if (columns.empty()) {
      columns = columns_where(
          [&](std::size_t c) { return folded_name(cell_of(header_, c)) == folded_name(name); });
    }
    if (columns.empty()) {
      throw error(
          header_.line,
          fmt::format("there is no column {} (data.{}_column); the columns are {}", in_quotes(name),
                      what, column_names(columns_where([](std::size_t) { return true; }))));
    }
    return only_column(columns, what);
  }

  bool has_index_header(std::size_t column) const {
    return used_width(header_) > 1 && column == 0 && is_one_of(header_.fields[0], kIndexHeaders);
  }

  std::size_t find_file_column() const {
    if (!options_.file_column.empty()) {
      return named_column(options_.file_column, "file");
    }
    std::vector<int> scores;
    for (std::size_t column = 0; column < width_; ++column) {
      const std::string& cell = cell_of(leading_[0], column);
      // Neither row number 0 nor label 0 is the file 0.png.
      const bool has_other_role =
          has_index_header(column) || is_one_of(cell_of(header_, column), kLabelHeaders);
      const bool exists = find_image(cell) && (is_image_name(cell) || !has_other_role);
      scores.push_back((is_image_name(cell) ? 4 : 0) + (exists ? 2 : 0) +
                       (is_one_of(cell_of(header_, column), kFileHeaders) ? 1 : 0));
    }
    const int best = std::ranges::max(scores);
    return best == 0 ? 0
                     : only_column(columns_where([&](std::size_t c) { return scores[c] == best; }),
                                   "file");
  }

  // Whether the column numbers the rows.
  bool is_index(std::size_t column) const {
    std::set<std::string_view> seen;
    const auto new_number = [&](const CsvRow& row) {
      const std::string& cell = cell_of(row, column);
      return cell.find_first_not_of("0123456789") == std::string::npos && seen.insert(cell).second;
    };
    return has_index_header(column) ||
           (column == 0 && column < file_column_ && std::ranges::all_of(leading_, new_number));
  }

  std::size_t find_label_column() const {
    if (!options_.label_column.empty()) {
      return named_column(options_.label_column, "label");
    }
    const auto others = [this](const auto& test) {
      return columns_where([&](std::size_t c) { return c != file_column_ && test(c); });
    };
    std::vector<std::size_t> columns =
        others([this](std::size_t c) { return folded_name(cell_of(header_, c)) == "label"; });
    if (columns.empty()) {
      columns =
          others([this](std::size_t c) { return is_one_of(cell_of(header_, c), kLabelHeaders); });
    }
    if (columns.empty()) {
      columns = others([this](std::size_t c) {
        return !has_index_header(c) && std::ranges::any_of(leading_, [c](const CsvRow& row) {
          return !cell_of(row, c).empty();
        });
      });
      if (columns.size() > 1 && is_index(columns.front())) {
        columns.erase(columns.begin());
      }
    }
    if (columns.empty()) {
      throw incomplete(leading_[0]);
    }
    return only_column(columns, "label");
  }

  Error incomplete(const CsvRow& row) const {
    return error(row.line, fmt::format("expected a file and a label, separated by a comma, "
                                       "semicolon or tab, found {}",
                                       in_quotes(join(row.fields, std::string(1, separator_)))));
  }

  std::string sample_name(const std::string& path) const {
    const std::filesystem::path normal = std::filesystem::path(path).lexically_normal();
    const std::string inside =
        normal.lexically_relative(std::filesystem::path(options_.folder).lexically_normal())
            .string();
    return normal.is_absolute() && !inside.starts_with("../") ? inside : normal.string();
  }

  void add(const CsvRow& row) {
    const std::string& cell = cell_of(row, file_column_);
    const std::string& label = cell_of(row, label_column_);
    const std::optional<std::string> path = find_image(cell);
    if (!path && is_header(row) &&
        (is_one_of(cell, kFileHeaders) || row.fields == header_.fields)) {
      return;  // sorting a file, or joining two, puts a header among the rows
    }
    if (path && label.empty() && label_column_ < row.fields.size()) {
      throw error(row.line,
                  fmt::format("the label of {} is empty; fill it in, or remove the row", cell));
    }
    if (cell.empty() || label.empty()) {
      throw incomplete(row);
    }
    if (used_width(row) > width_) {
      throw error(row.line, fmt::format("expected {} columns, found {}; put a value that contains "
                                        "{} in double quotes",
                                        width_, used_width(row), in_quotes({&separator_, 1})));
    }
    if (!path) {
      throw error(row.line, fmt::format("expected an image {}, found no such file",
                                        (std::filesystem::path(options_.folder) / cell).string()));
    }
    if (label.find('\n') != std::string::npos) {
      throw error(row.line, fmt::format("the label {} spans several lines; check its quotes",
                                        in_quotes(label)));
    }
    const std::string name = sample_name(*path);
    if (const auto [before, is_new] = lines_.emplace(name, row.line); !is_new) {
      throw error(row.line,
                  fmt::format("{} has a label already, in line {}; expected each file once", cell,
                              before->second));
    }
    table_.rows.push_back({*path, name, label});
  }

  CsvReader reader_;
  char separator_;
  const std::string& file_;
  const LabelTableOptions& options_;

  std::vector<CsvRow> leading_;
  CsvRow header_;  // without fields if there is none
  std::size_t width_ = 0;
  std::size_t file_column_ = 0;
  std::size_t label_column_ = 0;
  std::unordered_map<std::string, int> lines_;  // by sample name
  LabelTable table_;
};

}  // namespace

LabelTable parse_label_table(std::string_view bytes, const std::string& file,
                             const LabelTableOptions& options) {
  const std::string content = decode_text(bytes, file);
  // A wrong separator does not give names of existing files.
  std::optional<Error> likeliest;
  for (const char separator : csv_separators(content)) {
    try {
      return LabelTableParser(content, separator, file, options).parse();
    } catch (const Error& error) {
      likeliest = likeliest.value_or(error);
    }
  }
  throw Error(*likeliest);
}

}  // namespace millrace::internal
