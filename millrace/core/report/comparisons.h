// The words of the notes that compare measured times with their prediction. A report drops such a
// note if steps follow it, because its tables are then of another measurement.
#pragma once

#include <string_view>

namespace millrace {

inline constexpr std::string_view kStageComparison = "compared with the prediction";
inline constexpr std::string_view kStepComparison = "against its prediction";

inline bool compares_times(std::string_view note) {
  return note.find(kStageComparison) != std::string_view::npos ||
         note.find(kStepComparison) != std::string_view::npos;
}

}  // namespace millrace
