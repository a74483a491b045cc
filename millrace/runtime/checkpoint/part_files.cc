#include "millrace/runtime/checkpoint/part_files.h"

#include <fmt/format.h>

#include <fstream>
#include <set>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/file_writer.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;

std::string receipt_file_name(int process) { return fmt::format("receipt-{:05d}", process); }

}  // namespace

std::string part_file_name(int process) {
  return fmt::format("tensors-{:05d}.safetensors", process);
}

int process_of_part_file(const std::string& name) {
  return std::stoi(name.substr(name.find('-') + 1));
}

bool is_part_file_name(const std::string& name) {
  return name.starts_with("tensors-") && name.ends_with(".safetensors");
}

PartFiles::PartFiles(fs::path folder, int process, int num_processes)
    : folder_(std::move(folder)), process_(process), num_processes_(num_processes) {}

void PartFiles::try_to_create_own() const { const std::ofstream file(own()); }

void PartFiles::remove_own() const {
  std::error_code ignored;
  fs::remove(own(), ignored);
}

// write_file_atomically() would then flush the folder, which process 0 may already have renamed.
void PartFiles::write_receipt(const std::string& content) const {
  const std::string path = folder_ / receipt_file_name(process_);
  FileWriter file(path + ".tmp");
  file.append(content);
  file.finish();
  std::error_code failed;
  fs::rename(path + ".tmp", path, failed);
  if (failed) {
    throw_write_error(path, failed.value());
  }
}

// Lists the folder, because NFS caches that a name was not found until its folder is opened.
bool PartFiles::has_all(std::string (*name_of)(int process)) const {
  std::set<std::string> names;
  std::error_code failed;
  for (fs::directory_iterator entry(folder_, failed); !failed && entry != fs::directory_iterator();
       entry.increment(failed)) {
    names.insert(entry->path().filename().string());
  }
  for (int process = 0; process < num_processes_; ++process) {
    const std::string name = name_of(process);
    if (!names.contains(name) && !fs::exists(folder_ / name, failed)) {
      return false;
    }
  }
  return true;
}

bool PartFiles::has_all_parts() const { return has_all(&part_file_name); }

void PartFiles::check_parts() const {
  if (!has_all_parts()) {
    throw Error(ErrorCode::kBadFile,
                "a process's file disappeared during the save; earlier checkpoints are intact")
        .in_file(folder_.string());
  }
}

std::optional<std::vector<std::string>> PartFiles::read_receipts() const {
  if (!has_all(&receipt_file_name)) {
    return std::nullopt;
  }
  std::vector<std::string> receipts;
  for (int process = 0; process < num_processes_; ++process) {
    receipts.push_back(read_file(folder_ / receipt_file_name(process)));
  }
  return receipts;
}

void PartFiles::remove_receipts() const {
  std::error_code ignored;
  for (int process = 0; process < num_processes_; ++process) {
    fs::remove(folder_ / receipt_file_name(process), ignored);
  }
}

}  // namespace millrace
