// What `millrace tune` prints.
#pragma once

#include <string>
#include <vector>

#include "millrace/methods/tune/comparison.h"
#include "millrace/methods/tune/record.h"

namespace millrace::tune {

// "matmul 128x500x800 NT", "conv-forward 64x20x12x12 to 50, 5x5"
std::string task_text(const KernelTask& task);

std::string records_table(const std::vector<TuningRecord>& records);
Value summary_value(const TuningRecord& record);  // with the number of trials in their place

// A comparison of searches, and its best schedule against other implementations.
struct ComparisonReport {
  int64_t space_size = 0;
  SearchComparison comparison{};
  TuningRecord confirmed{};
  double naive_s = 0;
};
std::string comparison_table(const ComparisonReport& report);
Value to_value(const ComparisonReport& report);

}  // namespace millrace::tune
