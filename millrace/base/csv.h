// CSV as in RFC 4180, with the separators and stray spaces that spreadsheets and people add.
// Works on the result of decode_text (base/text_file.h). Pure.
#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace millrace {

struct CsvRow {
  int line = 0;                     // where it starts, from 1
  std::vector<std::string> fields;  // without quotes and surrounding spaces
};

// The separators that the text may use, the most likely first; never empty. A first line `sep=X`
// settles it. Otherwise they are ranked by how many of the first lines contain them.
std::string csv_separators(std::string_view text);

class CsvReader {
 public:
  static constexpr std::size_t kMaxColumns = 16384;  // as in Excel

  // `text` must outlive the reader. `file` is the name used in errors.
  CsvReader(std::string_view text, char separator, std::string file);

  // The next row that has a non-empty field. Throws Error(kBadFile) for a quote that is not closed
  // and for more than kMaxColumns fields.
  std::optional<CsvRow> next();

 private:
  std::string field();
  std::optional<std::string> quoted_field();
  void skip_spaces();
  bool at_field_end() const;

  std::string_view rest_;
  char separator_;
  std::string file_;
  int line_ = 1;
};

}  // namespace millrace
