// What tuning one task measured and decided. A plain value with a JSON form.
#pragma once

#include <optional>
#include <vector>

#include "millrace/core/kernel_choices.h"

namespace millrace::tune {

struct Trial {
  KernelKnobs knobs{};
  double seconds = 0;  // positive
  bool operator==(const Trial&) const = default;
};

struct TuningRecord {
  KernelTask task{};
  std::vector<Trial> trials{};  // in the order of measurement
  // The fastest schedule and its two rivals, measured side by side after the search.
  Trial best{};
  double default_s = 0;
  double library_s = 0;
  bool used = false;       // whether `best` beat both
  int64_t compiled = 0;    // generated kernels that were compiled, checked and timed
  bool generated = false;  // whether `best` ran as one of them
  bool operator==(const TuningRecord&) const = default;
};

TuningRecord tuning_record_from(const Document& document);
Value to_value(const TuningRecord& record);

}  // namespace millrace::tune
