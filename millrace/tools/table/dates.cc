#include "millrace/tools/table/dates.h"

#include <algorithm>
#include <array>
#include <chrono>
#include <cmath>
#include <utility>

#include "millrace/tools/table/cells.h"

namespace millrace::table {
namespace {

constexpr double kDaySeconds = 86'400;

// A run of digits, or the name of a month.
struct DatePart {
  int value = 0;
  std::size_t digits = 0;
  bool is_name = false;

  bool is_short() const { return digits == 1 || digits == 2; }
};

// Takes parts from the start of a cell.
class DateScanner {
 public:
  explicit DateScanner(std::string_view text) : rest_(text) {}

  bool at_end() const { return rest_.empty(); }

  // The next character if it is one of `marks`, else 0.
  char take_mark(std::string_view marks) {
    return rest_.find_first_of(marks) == 0 ? take(1)[0] : '\0';
  }

  bool take_word(std::string_view lower_case) {
    return equals_any_case(rest_.substr(0, lower_case.size()), {lower_case}) &&
           !take(lower_case.size()).empty();
  }

  DatePart take_number() {
    constexpr std::size_t kMaxDigits = 9;
    DatePart part;
    for (; part.digits < kMaxDigits && !at_end() && rest_[0] >= '0' && rest_[0] <= '9';
         ++part.digits) {
      part.value = 10 * part.value + (take(1)[0] - '0');
    }
    return part;
  }

  DatePart take_part() {
    constexpr std::array<std::string_view, 12> kMonths = {
        "january", "february", "march",     "april",   "may",      "june",
        "july",    "august",   "september", "october", "november", "december"};
    const DatePart number = take_number();
    for (std::size_t i = 0; number.digits == 0 && i < kMonths.size(); ++i) {
      if (take_word(kMonths[i]) || take_word(kMonths[i].substr(0, 3))) {
        return {.value = static_cast<int>(i) + 1, .is_name = true};
      }
    }
    return number;
  }

 private:
  std::string_view take(std::size_t count) {
    return std::exchange(rest_, rest_.substr(count)).substr(0, count);
  }

  std::string_view rest_;
};

std::optional<double> days_since_1970(int year, int month, int day) {
  if (month > 12 || day > 31) {
    return std::nullopt;
  }
  const std::chrono::year_month_day date = std::chrono::year(year) / month / day;
  return date.ok() ? std::optional(static_cast<double>(
                         std::chrono::sys_days(date).time_since_epoch().count()))
                   : std::nullopt;
}

std::optional<double> take_day(DateScanner& text, DateOrder order) {
  const DatePart first = text.take_part();
  const char mark = first.is_name || first.digits > 0 ? text.take_mark("-/. ") : '\0';
  if (mark == '\0') {
    return std::nullopt;
  }
  const DatePart second = text.take_part();
  if (text.at_end()) {  // a month, unless it is a code such as 4711-03
    const bool is_month = mark == '-' && first.value >= 1800 && first.value < 2200;
    return is_month && second.digits == 2 ? days_since_1970(first.value, second.value, 1)
                                          : std::nullopt;
  }
  const bool has_name = first.is_name || second.is_name;
  if (has_name) {
    text.take_mark(",");
  }
  if (text.take_mark({&mark, 1}) == '\0' || (mark == ' ' && !has_name)) {
    return std::nullopt;
  }
  const DatePart third = text.take_number();
  if (first.digits == 4) {
    return (second.is_short() || second.is_name) && third.is_short()
               ? days_since_1970(first.value, second.value, third.value)
               : std::nullopt;
  }
  const bool is_month_first =
      has_name ? first.is_name : mark != '.' && order != DateOrder::kDayFirst;
  const auto [month, day] = is_month_first ? std::pair(first, second) : std::pair(second, first);
  // 1.2.10 is a version, and 24-02-01 may start with its year.
  const bool has_short_year =
      third.digits == 2 &&
      (has_name || mark == '/' || (mark == '.' && first.digits == 2 && second.digits == 2));
  if (!day.is_short() || !(month.is_short() || month.is_name) ||
      (third.digits != 4 && !has_short_year)) {
    return std::nullopt;
  }
  const int century = !has_short_year ? 0 : third.value < 69 ? 2000 : 1900;  // as in POSIX
  return days_since_1970(century + third.value, month.value, day.value);
}

// Seconds ahead of UTC: Z, UTC, +01, +0100 or +01:00.
std::optional<double> take_zone(DateScanner& text) {
  const char sign = text.take_word("z") || text.take_word("utc") ? '\0' : text.take_mark("+-");
  if (sign == '\0') {
    return 0;
  }
  DatePart zone = text.take_number();
  if (zone.digits == 2) {
    zone = {100 * zone.value + (text.take_mark(":") != '\0' ? text.take_number().value : 0), 4};
  }
  const int minutes = zone.value / 100 * 60 + zone.value % 100;
  return zone.digits == 4 && zone.value < 2400
             ? std::optional((sign == '-' ? -60.0 : 60.0) * minutes)
             : std::nullopt;
}

// Seconds since midnight in UTC.
std::optional<double> take_time(DateScanner& text) {
  DatePart hour = text.take_number();
  const DatePart minute = text.take_mark(":") != '\0' ? text.take_number() : DatePart();
  const DatePart second = text.take_mark(":") != '\0' ? text.take_number() : DatePart{0, 2};
  const DatePart fraction = text.take_mark(".,") != '\0' ? text.take_number() : DatePart();
  text.take_mark(" ");
  if (const bool is_late = text.take_word("pm"); is_late || text.take_word("am")) {
    hour.value = hour.value % 12 + (is_late ? 12 : 0);
  }
  const std::optional<double> zone = take_zone(text);
  if (!zone || !hour.is_short() || hour.value > 24 || minute.digits != 2 || minute.value > 59 ||
      second.digits != 2 || second.value > 60) {
    return std::nullopt;
  }
  return 3600.0 * hour.value + 60.0 * minute.value + second.value +
         fraction.value / std::pow(10.0, static_cast<double>(fraction.digits)) - *zone;
}

}  // namespace

std::optional<double> parse_date(std::string_view text, DateOrder order) {
  DateScanner scanner(text);
  const std::optional<double> day = take_day(scanner, order);
  if (!day || scanner.at_end()) {
    return day;
  }
  scanner.take_mark(",");
  const std::optional<double> seconds =
      scanner.take_mark("T ") != '\0' ? take_time(scanner) : std::nullopt;
  return seconds && scanner.at_end() ? std::optional(*day + *seconds / kDaySeconds) : std::nullopt;
}

bool DateEvidence::add(std::string_view text) {
  const std::optional<double> day_first = parse_date(text, DateOrder::kDayFirst);
  const std::optional<double> month_first = parse_date(text, DateOrder::kMonthFirst);
  if (!day_first && !month_first) {
    return false;
  }
  ++num_dates_;
  fits_day_first_ = fits_day_first_ && day_first;
  fits_month_first_ = fits_month_first_ && month_first;
  readings_differ_ = readings_differ_ || day_first != month_first;
  return true;
}

std::optional<DateOrder> DateEvidence::order() const {
  if (fits_day_first_ == fits_month_first_) {
    return std::nullopt;
  }
  return fits_day_first_ ? DateOrder::kDayFirst : DateOrder::kMonthFirst;
}

}  // namespace millrace::table
