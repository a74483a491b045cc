#include "millrace/tools/readers/internal/label_table.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <filesystem>
#include <optional>
#include <set>
#include <unordered_map>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/folded_name.h"
#include "millrace/tools/table/label_spellings.h"
#include "millrace/tools/table/messages.h"
#include "millrace/tools/table/table_reader.h"

namespace millrace::internal {
namespace {

constexpr auto kFileHeaders = std::to_array<std::string_view>(
    {"file", "filename", "filepath", "fname", "path", "image", "imagefile", "imageid", "imagename",
     "imagepath", "img", "imgname", "imgpath"});

bool is_file_header(const std::string& name) {
  return std::ranges::count(kFileHeaders, std::string_view(folded_name(name))) > 0;
}

bool is_label_header(const std::string& name) {
  return table::is_label_name(name) || table::is_one_of(name, {"category"});
}

// Reads the table with one separator.
class LabelTableParser {
 public:
  LabelTableParser(const table::Source& source, char separator, const LabelTableOptions& options)
      : separator_(separator),
        file_(source.path),
        options_(options),
        reader_(source, table_format()) {}

  LabelTable parse() && {
    for (const table::Row& row : leading_) {
      width_ = reader_.has_header() ? width_ : std::max(width_, row.used_width());
    }
    if (!leading_.empty()) {
      file_column_ = find_file_column();
      label_column_ = find_label_column();
      if (file_column_ == label_column_) {
        throw error(
            header_.line,
            fmt::format(
                "column {} is both file and label; see data.file_column and data.label_column",
                column_names({file_column_})));
      }
    }
    for (table::Row row; reader_.next(row);) {
      add(row);
    }
    table_.notes = reader_.notes();
    skip_unlabeled_rows();
    if (table_.rows.empty()) {
      throw error(0, "expected rows with an image file and its label, found none");
    }
    add_notes();
    return std::move(table_);
  }

 private:
  Error error(int line, const std::string& message) const {
    return Error(ErrorCode::kBadFile, message).in_file(file_, line);
  }

  table::TableOptions table_format() const {
    table::TableOptions format;
    format.rows.separator = separator_;
    format.rows.encoding = options_.encoding;
    format.strict = options_.strict;
    format.known_names = {"category", options_.file_column, options_.label_column};
    for (const std::string_view name : kFileHeaders) {
      format.data_names.emplace_back(name);
    }
    format.header_needs_known_name = true;
    format.data_tests = {[this](const std::string& cell) { return is_image_name(cell); },
                         [this](const std::string& cell) { return find_image(cell).has_value(); }};
    format.repair = [this](table::Row& row) { rejoin_file_name(row); };
    return format;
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
  void rejoin_file_name(table::Row& row) const {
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

  std::string column_names(const std::vector<std::size_t>& columns) const {
    std::vector<std::string> names;
    for (const std::size_t column : columns) {
      const std::string& name = header_.cell(column);
      names.push_back(name.empty() ? std::to_string(column + 1) : in_quotes(name));
    }
    return table::short_list(names);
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
                              "header `{1}`, or set data.{1}_column to its name or position",
                              column_names(columns), what));
    }
    return columns.front();
  }

  std::size_t named_column(const std::string& name, const char* what) const {
    return reader_.find_column(name, fmt::format("data.{}_column", what));
  }

  bool has_index_header(std::size_t column) const {
    return header_.used_width() > 1 && column == 0 && table::is_index_name(header_.fields[0]);
  }

  std::size_t find_file_column() const {
    if (!options_.file_column.empty()) {
      return named_column(options_.file_column, "file");
    }
    std::vector<int> scores;
    for (std::size_t column = 0; column < width_; ++column) {
      const std::string& cell = leading_[0].cell(column);
      // Neither row number 0 nor label 0 is the file 0.png.
      const bool has_other_role = has_index_header(column) || is_label_header(header_.cell(column));
      const bool exists = find_image(cell) && (is_image_name(cell) || !has_other_role);
      scores.push_back((is_image_name(cell) ? 4 : 0) + (exists ? 2 : 0) +
                       (is_file_header(header_.cell(column)) ? 1 : 0));
    }
    const int best = std::ranges::max(scores);
    return best == 0 ? 0
                     : only_column(columns_where([&](std::size_t c) { return scores[c] == best; }),
                                   "file");
  }

  // Whether the column numbers or identifies the rows.
  bool is_index(std::size_t column) const {
    const bool is_named = table::is_id_name(header_.cell(column));
    std::set<std::string_view> seen;
    const auto is_new = [&](const table::Row& row) {
      const std::string& cell = row.cell(column);
      return (is_named || cell.find_first_not_of("0123456789") == std::string::npos) &&
             seen.insert(cell).second;
    };
    return (is_named || (column == 0 && column < file_column_)) &&
           std::ranges::all_of(leading_, is_new);
  }

  std::size_t find_label_column() const {
    if (!options_.label_column.empty()) {
      return named_column(options_.label_column, "label");
    }
    const auto others = [this](const auto& test) {
      return columns_where([&](std::size_t c) { return c != file_column_ && test(c); });
    };
    std::vector<std::size_t> columns =
        others([this](std::size_t c) { return folded_name(header_.cell(c)) == "label"; });
    if (columns.empty()) {
      columns = others([this](std::size_t c) { return is_label_header(header_.cell(c)); });
    }
    if (columns.empty()) {
      columns = others([this](std::size_t c) {
        return !has_index_header(c) && std::ranges::any_of(leading_, [c](const table::Row& row) {
          return !row.cell(c).empty();
        });
      });
      const auto index =
          std::ranges::find_if(columns, [this](std::size_t c) { return is_index(c); });
      if (columns.size() > 1 && index != columns.end()) {
        columns.erase(index);
      }
    }
    if (columns.empty()) {
      throw incomplete(leading_[0]);
    }
    return only_column(columns, "label");
  }

  Error incomplete(const table::Row& row) const {
    return error(row.line, fmt::format("expected a file and a label, separated by a comma, "
                                       "semicolon, tab or space, found {}",
                                       in_quotes(join(row.fields, std::string(1, separator_)))));
  }

  std::string sample_name(const std::string& path) const {
    const std::filesystem::path normal = std::filesystem::path(path).lexically_normal();
    const std::string inside =
        normal.lexically_relative(std::filesystem::path(options_.folder).lexically_normal())
            .string();
    return normal.is_absolute() && !inside.starts_with("../") ? inside : normal.string();
  }

  void add(const table::Row& row) {
    const std::string& cell = row.cell(file_column_);
    const std::string& label = row.cell(label_column_);
    if (separator_ == ' ' && label.find_first_of(",;|") == 0) {
      throw incomplete(row);  // the spaces only surround another separator
    }
    const std::optional<std::string> path = find_image(cell);
    if (!path && is_file_header(cell) && row.used_width() > 1) {
      return;  // sorting a file puts its header among the rows
    }
    if (cell.empty() || label_column_ >= row.fields.size()) {
      throw incomplete(row);
    }
    if (row.used_width() > width_) {
      throw error(row.line, fmt::format("expected {} columns, found {}; put a value that contains "
                                        "{} in double quotes",
                                        width_, row.used_width(), in_quotes({&separator_, 1})));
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
    spellings_.add(label);
  }

  std::string title(std::size_t column) const {
    return table::column_title(header_.cell(column), column);
  }

  void skip_unlabeled_rows() {
    const auto is_unlabeled = [this](const LabeledFile& row) {
      return options_.missing.matches(row.label, false);
    };
    const auto marked = std::ranges::find_if(table_.rows, [&](const LabeledFile& row) {
      return !row.label.empty() && is_unlabeled(row);
    });
    const auto is_name = [&](const LabeledFile& row) {
      return !is_unlabeled(row) && !table::parse_any_number(row.label);
    };
    if (!options_.missing.given && marked != table_.rows.end() &&
        std::ranges::any_of(table_.rows, is_name)) {
      table_.notes.push_back(reader_.doubt(
          lines_.at(marked->name),
          table::ambiguous_label_message(marked->label, title(label_column_), "data.missing")));
      if (spellings_.markers_look_like_classes()) {
        return;
      }
    }
    const auto first = std::ranges::find_if(table_.rows, is_unlabeled);
    if (first == table_.rows.end()) {
      return;
    }
    table_.notes.push_back(table::warning_at(
        file_, lines_.at(first->name),
        fmt::format("skipped {} whose label is missing",
                    counted(std::ranges::count_if(table_.rows, is_unlabeled), "row"))));
    std::erase_if(table_.rows, is_unlabeled);
  }

  void add_notes() {
    table_.notes.push_back(table::note_at(
        file_, 0,
        fmt::format("label: {}; image: {}{}", title(label_column_), title(file_column_),
                    width_ > 2 ? "; the other columns are ignored" : "")));
    const auto is_fraction = [](const LabeledFile& row) {
      return table::parse_any_number(row.label) && !table::parse_whole_number(row.label);
    };
    if (options_.numeric_labels &&
        2 * std::ranges::count_if(table_.rows, is_fraction) > std::ssize(table_.rows)) {
      table_.notes.push_back(reader_.doubt(
          header_.line, fmt::format("{} has fractions, but images have no regression; set "
                                    "data.numeric_labels = false if each number is a class",
                                    title(label_column_))));
    }
  }

  char separator_;
  const std::string& file_;
  const LabelTableOptions& options_;

  table::TableReader reader_;  // its constructor uses the members above
  const std::vector<table::Row>& leading_ = reader_.leading_rows();
  const table::Row& header_ = reader_.header();
  std::size_t width_ = reader_.padded_width();
  std::size_t file_column_ = 0;
  std::size_t label_column_ = 0;
  std::unordered_map<std::string, int> lines_;  // by sample name
  table::LabelSpellings spellings_;
  LabelTable table_;
};

}  // namespace

LabelTable read_label_table(const table::Source& source, const LabelTableOptions& options) {
  std::string separators = table::candidate_separators(source, options.encoding);
  if (table::RowReader(source, {.encoding = options.encoding}).separator() == ' ') {
    separators.insert(0, " ");
  } else if (separators.find('\t') == std::string::npos) {  // ' ' would merge empty cells
    separators += ' ';
  }
  // A wrong separator does not give names of existing files.
  std::optional<Error> likeliest;
  for (const char separator : separators) {
    try {
      return LabelTableParser(source, separator, options).parse();
    } catch (const Error& error) {
      likeliest = likeliest.value_or(error);
    }
  }
  throw Error(*likeliest);
}

}  // namespace millrace::internal
