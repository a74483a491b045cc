#include "millrace/methods/tune/cache.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cctype>
#include <filesystem>
#include <utility>

#include "millrace/base/file.h"

namespace millrace::tune {
namespace {

namespace fs = std::filesystem;

// Raised when a change of the kernels outdates the measurements.
constexpr int kTuningCacheVersion = 1;

std::string plain_folder_name(std::string name) {
  constexpr std::size_t kMaxLength = 100;
  name.resize(std::clamp<std::size_t>(name.size(), 1, kMaxLength));
  std::ranges::replace_if(
      name, [](unsigned char c) { return std::isalnum(c) == 0; }, '-');
  return name;
}

// Empty if the folder cannot be read.
std::vector<fs::path> sorted_entries(const fs::path& folder) {
  std::vector<fs::path> paths;
  std::error_code error;
  for (fs::directory_iterator entry(folder, error); !error && entry != fs::directory_iterator();
       entry.increment(error)) {
    paths.push_back(entry->path());
  }
  std::ranges::sort(paths);
  return paths;
}

void set_aside_if_damaged(const std::string& file) {
  std::error_code error;
  if (!fs::exists(file, error)) {
    return;
  }
  try {
    tuning_record_from(read_document(file));
  } catch (const Error&) {
    fs::rename(file, file + ".damaged", error);
    if (error) {
      throw_write_error(file, error.value());
    }
  }
}

}  // namespace

TuningCache::TuningCache(const std::string& cache_dir, const std::string& processor,
                         const std::string& instruction_set,
                         std::function<void(const std::string&)> warn)
    : folder_(fmt::format("{}/tuning-{}-{}-v{}", cache_dir, plain_folder_name(processor),
                          instruction_set, kTuningCacheVersion)),
      warn_(std::move(warn)) {}

std::string TuningCache::folder_of(const std::string& model) const {
  return folder_ + "/" + plain_folder_name(model);
}

void TuningCache::read_folder(const std::string& folder, std::vector<TuningRecord>& records) const {
  for (const fs::path& path : sorted_entries(folder)) {
    try {
      if (path.extension() == ".json") {
        records.push_back(tuning_record_from(read_document(path)));
      }
    } catch (const Error& error) {
      warn_(
          fmt::format("a damaged tuning record was skipped: {}; delete it, or run `millrace tune` "
                      "again",
                      error.what()));
    }
  }
}

std::vector<TuningRecord> TuningCache::records(const std::string& model) const {
  std::vector<TuningRecord> found;
  read_folder(folder_of(model), found);
  return found;
}

std::vector<TuningRecord> TuningCache::all_records() const {
  std::vector<TuningRecord> found;
  for (const fs::path& folder : sorted_entries(folder_)) {
    read_folder(folder, found);
  }
  return found;
}

KernelSchedules TuningCache::used_schedules(const std::string& model) const {
  KernelSchedules schedules;
  for (const TuningRecord& record : records(model)) {
    if (record.used) {
      schedules[record.task] = record.best.knobs;
    }
  }
  return schedules;
}

void TuningCache::store(const std::string& model, const TuningRecord& record) const {
  make_directories(folder_of(model));
  const std::string file = fmt::format("{}/{}-{}.json", folder_of(model), to_string(record.task.op),
                                       fmt::join(record.task.shape, "-"));
  set_aside_if_damaged(file);
  write_file_atomically(file, to_json(to_value(record), -1) + "\n");
}

}  // namespace millrace::tune
