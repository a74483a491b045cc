// Tells a class that is called NA or null from a missing label.
#pragma once

#include <string>
#include <string_view>

namespace millrace::table {

class LabelSpellings {
 public:
  void add(std::string_view label, int line);

  // Whether there are markers of missing values, and each is spelled like some other label: NA
  // beside EU, or ? beside !. An empty cell, N/A, NaN and spreadsheet errors never are.
  bool markers_look_like_classes() const;
  const std::string& first_marker() const { return first_marker_; }
  // Says that the first marker is read as a class. `column` is a column_title().
  std::string warning(std::string_view path, std::string_view column) const;

 private:
  unsigned name_styles_ = 0;  // one bit per style
  unsigned marker_styles_ = 0;
  std::string first_marker_;
  int first_line_ = 0;
};

}  // namespace millrace::table
