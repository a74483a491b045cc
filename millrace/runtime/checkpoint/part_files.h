// The files of a checkpoint that several processes write into one hidden folder. Each writes its
// *part*. While they train they cannot tell process 0 that they are done, so each then leaves a
// *receipt* in the folder, or removes its part if it has failed, which also works on a full disk.
#pragma once

#include <filesystem>
#include <optional>
#include <string>
#include <vector>

namespace millrace {

std::string part_file_name(int process);  // "tensors-00003.safetensors"
int process_of_part_file(const std::string& name);
bool is_part_file_name(const std::string& name);

class PartFiles {
 public:
  PartFiles(std::filesystem::path folder, int process, int num_processes);

  std::filesystem::path own() const { return folder_ / part_file_name(process_); }
  // Creates an empty part if this process can write to the folder.
  void try_to_create_own() const;
  void remove_own() const;
  void write_receipt(const std::string& content) const;

  // The rest is for process 0.
  bool has_all_parts() const;
  // Throws Error(kBadFile) otherwise.
  void check_parts() const;
  // By process; nothing while one is missing.
  std::optional<std::vector<std::string>> read_receipts() const;
  void remove_receipts() const;

 private:
  bool has_all(std::string (*name_of)(int process)) const;

  std::filesystem::path folder_;
  int process_;
  int num_processes_;
};

}  // namespace millrace
