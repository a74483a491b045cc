#include "millrace/tools/table/options.h"

#include <fmt/format.h>

#include <optional>

#include "millrace/base/text.h"

namespace millrace::table {
namespace {

// A position gets a sign, so that it differs from a name such as pandas' `1`.
std::string column_text(Reader& keys, std::string_view key, const Value& value) {
  if (value.kind == Value::Kind::kInteger) {
    return fmt::format("{:+}", value.integer);
  }
  if (value.kind != Value::Kind::kString) {
    throw keys.error(key, "expected a column's name, or its position from 1");
  }
  return value.string;
}

// A single value stands for a list of one.
std::vector<Value> listed_values(Reader& keys, std::string_view key) {
  const Value* value = keys.raw(key);
  if (value == nullptr || *value == Value::of("")) {
    return {};
  }
  return value->kind == Value::Kind::kArray ? value->array : std::vector<Value>{*value};
}

std::vector<std::string> read_column_list(Reader& keys, std::string_view key) {
  std::vector<std::string> columns;
  for (const Value& value : listed_values(keys, key)) {
    columns.push_back(column_text(keys, key, value));
  }
  return columns;
}

std::optional<char> read_character(Reader& keys, std::string_view key, std::string_view allowed) {
  const std::string text = keys.text(key, "auto");
  if (text == "auto") {
    return std::nullopt;
  }
  if (text.size() != 1 || allowed.find(text[0]) == std::string_view::npos) {
    std::vector<std::string> choices;
    for (const char c : allowed) {
      choices.push_back(to_json(Value::of(std::string(1, c)), -1));
    }
    throw keys.error(key, fmt::format("expected {} or \"auto\", found {}", join(choices, ", "),
                                      in_quotes(text)));
  }
  return text[0];
}

std::optional<DateOrder> read_date_order(Reader& keys) {
  const std::string text = keys.text("date_order", "auto");
  if (text == "auto") {
    return std::nullopt;
  }
  if (text != "day-first" && text != "month-first") {
    throw keys.error("date_order",
                     R"(expected "day-first", "month-first" or "auto", found )" + in_quotes(text));
  }
  return text == "day-first" ? DateOrder::kDayFirst : DateOrder::kMonthFirst;
}

}  // namespace

TextEncoding read_text_encoding(Reader& keys) {
  return {keys.text("encoding", "utf-8"), "data.encoding"};
}

MissingMarkers read_missing_markers(Reader& keys, std::string_view key) {
  MissingMarkers markers;
  if (const Value* given = keys.raw(key); given != nullptr && *given != Value::of("auto")) {
    markers.given.emplace();
    for (const Value& value : listed_values(keys, key)) {
      markers.given->push_back(value.kind == Value::Kind::kString  ? value.string
                               : value.kind == Value::Kind::kFloat ? fmt::format("{}", value.number)
                                                                   : to_json(value, -1));
    }
  }
  return markers;
}

std::string read_column_key(Reader& keys, std::string_view key) {
  const Value* value = keys.raw(key);
  return value != nullptr ? column_text(keys, key, *value) : "";
}

TableOptions read_table_format(Reader& keys, const std::string& prefix) {
  const std::string key = prefix + "header";
  TableOptions format;
  format.header_key = "data." + key;
  if (const Value* header = keys.raw(key); header != nullptr && *header != Value::of("auto")) {
    format.header = keys.boolean(key);
  }
  format.rows.separator = read_character(keys, prefix + "separator", ",;\t|: ");
  format.rows.encoding = read_text_encoding(keys);
  format.strict = keys.boolean("strict", true);
  return format;
}

FitOptions read_fit_options(Reader& keys) {
  FitOptions options{.label_column = read_column_key(keys, "label_column"),
                     .id_column = read_column_key(keys, "id_column"),
                     .columns = read_column_list(keys, "columns"),
                     .drop_columns = read_column_list(keys, "drop_columns"),
                     .text_columns = read_column_list(keys, "text_columns"),
                     .missing = read_missing_markers(keys),
                     .label_missing = read_missing_markers(keys, "label_missing"),
                     .date_order = read_date_order(keys)};
  options.table = read_table_format(keys, "");
  options.table.decimal = read_character(keys, "decimal", ".,");
  if (!options.label_column.empty()) {
    options.table.known_names = {options.label_column};
  }
  options.table.has_keys = true;
  return options;
}

}  // namespace millrace::table
