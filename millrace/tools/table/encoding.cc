#include "millrace/tools/table/encoding.h"

#include <algorithm>
#include <array>
#include <string_view>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/base/value_list.h"

namespace millrace::table {
namespace {

// In the order of ColumnRole.
constexpr std::array<std::string_view, 7> kRoleNames = {"number",  "category", "label", "id",
                                                        "ignored", "boolean",  "date"};

Value column_to_value(const Column& column) {
  Value value = Value::map();
  value.set("name", Value::of(column.name));
  value.set("role", Value::of(std::string(kRoleNames[static_cast<std::size_t>(column.role)])));
  if (column.date_order) {
    value.set("day_first", Value::of(column.date_order == DateOrder::kDayFirst));
  }
  if (column.is_scalar()) {
    value.set("fill", Value::of(column.fill));
  } else if (column.role == ColumnRole::kCategory) {
    value.set("categories", value_list(column.categories));
  }
  return value;
}

Column column_from(Reader& reader) {
  const std::string role = reader.text("role");
  const auto* found = std::ranges::find(kRoleNames, std::string_view(role));
  if (found == kRoleNames.end()) {
    throw reader.error(
        "role",
        "expected number, boolean, date, category, label, id or ignored, found " + in_quotes(role));
  }
  Column column{reader.text("name"), static_cast<ColumnRole>(found - kRoleNames.begin())};
  if (column.role == ColumnRole::kDate && reader.has("day_first")) {
    column.date_order = reader.boolean("day_first") ? DateOrder::kDayFirst : DateOrder::kMonthFirst;
  }
  if (column.is_scalar()) {
    column.fill = reader.number("fill");
  } else if (column.role == ColumnRole::kCategory) {
    column.categories = reader.texts("categories");
    if (!std::ranges::is_sorted(column.categories)) {
      throw reader.error("categories", "expected a sorted list");
    }
  }
  reader.finish();
  return column;
}

std::optional<char> stored_character(Reader& reader, std::string_view key) {
  const std::string text = reader.text(key, "");
  return text.empty() ? std::nullopt : std::optional(text[0]);
}

}  // namespace

bool Encoding::has_header() const {
  return std::ranges::any_of(columns, [](const Column& column) { return !column.name.empty(); });
}

std::size_t Encoding::num_features() const {
  std::size_t count = 0;
  for (const Column& column : columns) {
    count += column.num_features();
  }
  return count;
}

std::optional<std::size_t> Encoding::find(ColumnRole role) const {
  const auto found = std::ranges::find(columns, role, &Column::role);
  return found == columns.end() ? std::nullopt
                                : std::optional(static_cast<std::size_t>(found - columns.begin()));
}

void Encoding::standardize(std::span<double> features) const {
  for (std::size_t i = 0; i < mean.size(); ++i) {
    features[i] = (features[i] - mean[i]) / deviation[i];
  }
}

Value encoding_to_value(const Encoding& encoding) {
  Value value = Value::map();
  value.set("columns", value_list(encoding.columns, column_to_value));
  value.set("mean", value_list(encoding.mean));
  value.set("std", value_list(encoding.deviation));
  value.set("classes", value_list(encoding.classes));
  value.set("target_mean", Value::of(encoding.target_mean));
  value.set("target_std", Value::of(encoding.target_deviation));
  if (encoding.missing.given) {
    value.set("missing", value_list(*encoding.missing.given));
  }
  if (encoding.separator) {
    value.set("separator", Value::of(std::string(1, *encoding.separator)));
  }
  if (encoding.decimal) {
    value.set("decimal", Value::of(std::string(1, *encoding.decimal)));
  }
  return value;
}

Encoding encoding_from(Reader& reader) {
  Encoding encoding{.separator = stored_character(reader, "separator"),
                    .decimal = stored_character(reader, "decimal"),
                    .mean = reader.numbers("mean"),
                    .deviation = reader.numbers("std"),
                    .classes = reader.texts("classes"),
                    .target_mean = reader.number("target_mean"),
                    .target_deviation = reader.number("target_std")};
  for (Reader& column : reader.objects("columns")) {
    encoding.columns.push_back(column_from(column));
  }
  if (reader.has("missing")) {
    encoding.missing.given = reader.texts("missing");
  }
  if (encoding.num_features() == 0) {
    throw reader.error("columns", "expected at least one feature");
  }
  if (!encoding.mean.empty() && encoding.mean.size() != encoding.num_features()) {
    throw reader.error("mean", "expected one value per feature, or none");
  }
  if (encoding.deviation.size() != encoding.mean.size() || encoding.target_deviation <= 0 ||
      std::ranges::any_of(encoding.deviation, [](double value) { return value <= 0; })) {
    throw reader.error("std", "expected a positive value for each mean");
  }
  reader.finish();
  return encoding;
}

}  // namespace millrace::table
