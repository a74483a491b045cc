// The tuning records of one processor and instruction set: a folder per model, and a file per task.
// Files are replaced atomically, so concurrent tuners and a damaged file affect no other record.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "millrace/methods/tune/record.h"

namespace millrace::tune {

class TuningCache {
 public:
  // `warn` is told of each file that cannot be read, which is skipped.
  TuningCache(const std::string& cache_dir, const std::string& processor,
              const std::string& instruction_set, std::function<void(const std::string&)> warn);

  std::string folder_of(const std::string& model) const;
  std::vector<TuningRecord> records(const std::string& model) const;
  std::vector<TuningRecord> all_records() const;
  KernelSchedules used_schedules(const std::string& model) const;

  // A file in its place that cannot be read is first renamed to NAME.damaged.
  void store(const std::string& model, const TuningRecord& record) const;

 private:
  void read_folder(const std::string& folder, std::vector<TuningRecord>& records) const;

  std::string folder_;
  std::function<void(const std::string&)> warn_;
};

}  // namespace millrace::tune
