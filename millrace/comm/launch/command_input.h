// The standard input of a running command, to which lines and files are sent without waiting. Main
// thread only.
#pragma once

#include <cstdint>
#include <string>

#include "millrace/comm/launch/start_process.h"

namespace millrace {

class CommandInput {
 public:
  // The pipe may hold the input's start, and must have room for the lines.
  explicit CommandInput(Pipe pipe);
  ~CommandInput() { sender_.kill_and_reap(); }
  CommandInput(const CommandInput&) = delete;
  CommandInput& operator=(const CommandInput&) = delete;

  int fd() const { return pipe_.read.get(); }  // for the command
  // Call these two only once the command has read the previous file.
  void send_line(const std::string& line) const;
  // Throws Error(kBadFile) unless the file has that size, and what start_child() throws.
  void send_file(const std::string& path, int64_t bytes);
  void close() { pipe_.write.close(); }
  int64_t sent_bytes() const;  // of all files

 private:
  Pipe pipe_;
  Descriptor file_;  // the sender shares its offset, which shows the progress
  LaunchedChild sender_;
  int64_t earlier_bytes_ = 0;
};

}  // namespace millrace
