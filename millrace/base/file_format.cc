#include "millrace/base/file_format.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <utility>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

using namespace std::string_view_literals;

constexpr std::string_view kReadsExcel = "import pandas; t = pandas.read_excel({0})";

constexpr auto kBinarySignatures = std::to_array<std::pair<std::string_view, FileFormat>>({
    {"ARROW1\0\0"sv, {"an Arrow or Feather file", "import pandas; t = pandas.read_feather({0})"}},
    {"\xFF\xFF\xFF\xFF",
     {"an Arrow stream", "import pyarrow; t = pyarrow.ipc.open_stream({0}).read_pandas()"}},
    {"\x93NUMPY",
     {"a NumPy array",
      "import numpy, pandas; t = pandas.DataFrame(numpy.load({0})).add_prefix(\"column\")",
      "import numpy, torch; t = dict(input=torch.tensor(numpy.load({0})).contiguous())"}},
    {"SQLite format 3\0"sv,
     {"an SQLite database",
      "import pandas, sqlite3; c = sqlite3.connect({0}); t = pandas.read_sql(\"select * from "
      "[%s]\" % c.execute(\"select tbl_name from sqlite_master\").fetchone(), c)"}},
    {"<stata_dta>", {"a Stata file", "import pandas; t = pandas.read_stata({0})"}},
    {"\xD0\xCF\x11\xE0", {"an Office file such as .xls", kReadsExcel}},
    {"\x89HDF\r\n", {"an HDF5 file"}},
    {"\x1F\x8B\x08", {"a gzip archive"}},
    {"\xFD\x37zXZ", {"an xz archive"}},
    {"\x28\xB5\x2F\xFD", {"a Zstandard archive"}},
    {"7z\xBC\xAF", {"a 7-Zip archive"}},
    {"%PDF-", {"a PDF document"}},
    {"\x89PNG", {"a PNG image"}},
    {"\xFF\xD8\xFF", {"a JPEG image"}},
});

constexpr FileFormat kParquetFormat{"a Parquet file",
                                    "import pandas; t = pandas.read_parquet({0})"};
constexpr FileFormat kPickleFormat{"a Python pickle, which runs code when it is read",
                                   "import pandas; t = pandas.read_pickle({0})"};
constexpr FileFormat kBzip2Format{"a bzip2 archive"};
constexpr FileFormat kZipFormat{"a ZIP archive"};
constexpr FileFormat kSpreadsheetFormat{"an Office file such as .xlsx", kReadsExcel};
constexpr FileFormat kNpzFormat{
    "a NumPy archive (.npz)",
    "import numpy, pandas; t = pandas.DataFrame(numpy.column_stack(list(numpy.load({0}).values())))"
    ".add_prefix(\"column\")",
    "import numpy, torch; t = {{k: torch.tensor(v).contiguous() for k, v in "
    "numpy.load({0}).items()}}"};
constexpr FileFormat kTorchFormat{
    "a file of torch.save", "",
    "import torch; t = {{k: v.contiguous().clone() for k, v in torch.load({0}).items()}}"};
constexpr FileFormat kJsonFormat{"a JSON document", "import pandas; t = pandas.read_json({0})"};
constexpr FileFormat kSplitJsonFormat{kJsonFormat.name,
                                      "import pandas; t = pandas.read_json({0}, orient=\"split\")"};
constexpr FileFormat kXmlFormat{"an XML document",
                                "import pandas; t = pandas.read_xml({0}, parser=\"etree\")"};
constexpr FileFormat kHtmlFormat{"an HTML page", "import pandas; t = pandas.read_html({0})[0]"};
constexpr FileFormat kLfsFormat{"a Git LFS pointer, which `git lfs pull` replaces by the file"};
constexpr FileFormat kArffFormat{
    "an ARFF file",
    "import pandas, scipy.io.arff; t = pandas.DataFrame(scipy.io.arff.loadarff({0})[0])"
    ".map(lambda v: v.decode() if type(v) is bytes else v)"};
constexpr FileFormat kLibsvmFormat{
    "sparse rows in LIBSVM's format",
    "import pandas, sklearn.datasets; x, y = sklearn.datasets.load_svmlight_file({0}); "
    "t = pandas.DataFrame(x.toarray()).assign(label=y)"};

// By the name of its first member.
const FileFormat& zip_format(std::string_view start) {
  constexpr std::size_t kLengthAt = 26;
  constexpr std::size_t kNameAt = 30;
  if (start.size() < kNameAt) {
    return kZipFormat;
  }
  const std::string_view name = start.substr(kNameAt, static_cast<unsigned char>(start[kLengthAt]));
  if (name.ends_with(".npy")) {
    return kNpzFormat;
  }
  if (name.ends_with("/data.pkl")) {
    return kTorchFormat;
  }
  const auto begins = [name](std::string_view part) { return name.starts_with(part); };
  const auto office = {"[Content_Types]"sv, "_rels/"sv, "docProps/"sv, "xl/"sv, "mimetype"sv};
  return std::ranges::any_of(office, begins) ? kSpreadsheetFormat : kZipFormat;
}

std::string_view after_white_space(std::string_view text) {
  return text.substr(std::min(text.find_first_not_of(" \t\r\n"), text.size()));
}

// Whether the text starts with `open` and then, after white space, with one of `next`.
bool opens_with(std::string_view text, char open, std::string_view next) {
  return text.starts_with(open) && after_white_space(text.substr(1)).find_first_of(next) == 0;
}

// Removes the first line that is no remark from `text`, and returns it. Empty if there is none.
std::string take_content_line(std::string_view& text) {
  while (!text.empty()) {
    const std::string_view line = text.substr(0, text.find('\n'));
    text.remove_prefix(std::min(line.size() + 1, text.size()));
    if (!is_json_lines_remark(line)) {
      return trim(line);
    }
  }
  return "";
}

bool is_json_record(std::string_view line) {
  return opens_with(line, '{', "\"") && line.ends_with('}');
}

// "+1 3:0.5 17:1"
bool is_libsvm_row(std::string_view line) {
  std::vector<std::string> words = split(line, ' ');
  std::erase(words, "");
  const auto is_number = [](std::string_view word) {
    return !word.empty() && word.find_first_not_of("0123456789+-.eE") == std::string_view::npos;
  };
  const auto is_pair = [&](std::string_view word) {
    const std::size_t colon = word.find_first_not_of("0123456789");
    return colon > 0 && colon < word.size() && word[colon] == ':' &&
           is_number(word.substr(colon + 1));
  };
  return words.size() > 2 && is_number(words[0]) &&
         std::all_of(words.begin() + 1, words.end(), is_pair);
}

}  // namespace

const FileFormat* binary_format(std::string_view start) {
  for (const auto& [signature, format] : kBinarySignatures) {
    if (start.starts_with(signature)) {
      return &format;
    }
  }
  if (start.starts_with("PK\x03\x04")) {
    return &zip_format(start);
  }
  // A header may start with these letters too.
  if (start.starts_with("PAR1\x15") || start.starts_with("PAR1\0"sv)) {
    return &kParquetFormat;
  }
  if (start.size() > 1 && start[0] == '\x80' && start[1] >= 2 && start[1] <= 5) {
    return &kPickleFormat;
  }
  const bool is_bzip2 =
      start.starts_with("BZh") && start.size() >= 10 && start.substr(4, 6) == "1AY&SY";
  return is_bzip2 ? &kBzip2Format : nullptr;
}

const FileFormat* structured_text_format(std::string_view start) {
  start = after_white_space(start);
  const auto begins = [start](std::string_view part) { return start.starts_with(part); };
  if (opens_with(start, '[', "{[") || opens_with(start, '{', "\"")) {
    return begins(R"({"columns":[)") ? &kSplitJsonFormat : &kJsonFormat;
  }
  if (std::ranges::any_of(std::array{"<!DOCTYPE html"sv, "<!doctype html"sv, "<html"sv, "<table"sv},
                          begins)) {
    return &kHtmlFormat;
  }
  if (begins("<?xml")) {
    return &kXmlFormat;
  }
  if (begins("version https://git-lfs")) {
    return &kLfsFormat;
  }
  std::string line = take_content_line(start);
  while (line.starts_with('%')) {
    line = take_content_line(start);
  }
  if (line.starts_with("@relation") || line.starts_with("@RELATION")) {
    return &kArffFormat;
  }
  return is_libsvm_row(line) ? &kLibsvmFormat : nullptr;
}

bool starts_json_lines(std::string_view start) {
  const std::string first = take_content_line(start);
  const std::string second = take_content_line(start);
  // A document on one line holds the table in an object or a list, as in {"x": {"0": 1.5}}.
  const bool is_document = first.starts_with('[') ||
                           (second.empty() && (first.ends_with("}}") || first.ends_with("]}")));
  return !is_document &&
         (is_json_record(first) || (!first.starts_with('{') && is_json_record(second)));
}

bool is_json_lines_remark(std::string_view line) {
  line = after_white_space(line);
  return line.empty() || line.starts_with("//") || line.starts_with('#') || line.starts_with("```");
}

std::string wrong_format_message(const FileFormat& found, WantedFormat wanted,
                                 const std::string& path) {
  struct Conversion {
    std::string_view expected;
    std::string_view reads;
    std::string_view writes;  // `t` to the file {1}
    std::string_view suffix;
  };
  // In the order of WantedFormat.
  const std::array<Conversion, 3> conversions = {{
      {"a table as CSV or JSON Lines", found.reads_table, "t.to_csv({1}, index=False)", ".csv"},
      {"text, plain or gzip-compressed", found.reads_table,
       R"(open({1}, "w", encoding="utf-8").write("\n".join(t["text"].dropna())))", ".txt"},
      {"a safetensors file", found.reads_tensors,
       "import safetensors.torch; safetensors.torch.save_file(t, {1})", ".safetensors"},
  }};
  const Conversion& conversion = conversions.at(static_cast<std::size_t>(wanted));
  const std::string problem = fmt::format("expected {}, found {}", conversion.expected, found.name);
  if (conversion.reads.empty()) {
    return problem + (found.name.ends_with("archive") ? "; unpack it" : "");
  }
  // A JSON string is a Python string too.
  const std::string from = to_json(Value::of(path), -1);
  const std::string to = to_json(Value::of(path + std::string(conversion.suffix)), -1);
  return fmt::format("{}; convert it in Python: `{}; {}`", problem,
                     fmt::format(fmt::runtime(conversion.reads), from),
                     fmt::format(fmt::runtime(conversion.writes), from, to));
}

}  // namespace millrace
