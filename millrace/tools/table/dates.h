// Dates and times in cells. docs/tables.md lists the spellings.
#pragma once

#include <cstdint>
#include <optional>
#include <string_view>

namespace millrace::table {

// How 01/02/2024 is read. Dates that start with the year, name the month or have dots need none.
enum class DateOrder { kDayFirst, kMonthFirst };

// Days since 1970-01-01, with the time of day as a fraction. A time without a zone counts as UTC.
std::optional<double> parse_date(std::string_view text, DateOrder order);

// Collects what the cells of a column show about the order of day and month.
class DateEvidence {
 public:
  bool add(std::string_view text);  // whether it is a date in either order

  int64_t num_dates() const { return num_dates_; }
  // The only order in which all are dates.
  std::optional<DateOrder> order() const;
  // Whether the dates have one reading: there is an order(), or both give the same days.
  bool is_certain() const { return order() || (fits_day_first_ && !readings_differ_); }

 private:
  int64_t num_dates_ = 0;
  bool fits_day_first_ = true;
  bool fits_month_first_ = true;
  bool readings_differ_ = false;
};

}  // namespace millrace::table
