// Tells a class of images that is called NA or null from a missing label, as stored runs with
// data.strict = false need.
#pragma once

#include <string_view>

namespace millrace::table {

class LabelSpellings {
 public:
  void add(std::string_view label);

  // Whether there are markers of missing values, and each is spelled like some other label: NA
  // beside EU, or ? beside !. An empty cell, N/A, NaN and spreadsheet errors never are.
  bool markers_look_like_classes() const;

 private:
  unsigned name_styles_ = 0;  // one bit per style
  unsigned marker_styles_ = 0;
};

}  // namespace millrace::table
