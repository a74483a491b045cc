#include "millrace/tools/table/internal/cell_value.h"

#include <fmt/format.h>

#include "millrace/base/text.h"

namespace millrace::table::internal {
namespace {

double date_value(const TableReader& reader, const Row& row, std::size_t position,
                  std::optional<DateOrder>& order) {
  const std::string& cell = row.cell(position);
  if (DateEvidence evidence; !order && evidence.add(cell)) {
    if (!evidence.is_certain()) {
      throw reader.error(
          row, position,
          fmt::format("cannot tell whether {} starts with the day or the month; write dates as "
                      "2024-01-31",
                      in_quotes(cell)));
    }
    order = evidence.order();
  }
  if (const std::optional<double> days = parse_date(cell, order.value_or(DateOrder::kDayFirst))) {
    return *days;
  }
  throw reader.error(row, position,
                     fmt::format("expected a date such as 2024-01-31{}, found {}",
                                 !order                          ? ""
                                 : order == DateOrder::kDayFirst ? " or 31/01/2024"
                                                                 : " or 01/31/2024",
                                 in_quotes(cell)));
}

}  // namespace

double cell_value(TableReader& reader, const Row& row, std::size_t position, ColumnRole role,
                  std::optional<DateOrder>& order) {
  if (role == ColumnRole::kNumber) {
    return reader.number(row, position);
  }
  if (role == ColumnRole::kDate) {
    return date_value(reader, row, position, order);
  }
  if (const std::optional<bool> value = parse_flag(row.cell(position))) {
    return *value ? 1 : 0;
  }
  throw reader.error(row, position,
                     "expected true, false, 1 or 0, found " + in_quotes(row.cell(position)));
}

}  // namespace millrace::table::internal
