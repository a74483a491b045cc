#include "millrace/comm/launch/command_input.h"

#include <fcntl.h>
#include <unistd.h>

#include <tuple>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/comm/launch/environment.h"

namespace millrace {

CommandInput::CommandInput(Pipe pipe) : pipe_(std::move(pipe)) {
  ::fcntl(pipe_.write.get(), F_SETFL, 0);      // the sender must block
  sender_.end.how = ProcessEnd::How::kStatus;  // there is none yet
}

void CommandInput::send_line(const std::string& line) const {
  std::ignore = ::write(pipe_.write.get(), (line + '\n').data(), line.size() + 1);
}

void CommandInput::send_file(const std::string& path, int64_t bytes) {
  sender_.kill_and_reap();
  earlier_bytes_ = sent_bytes();
  file_ = Descriptor(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (::lseek(file_.get(), 0, SEEK_END) != bytes || ::lseek(file_.get(), 0, SEEK_SET) != 0) {
    throw Error(ErrorCode::kBadFile, path + " has changed since the start, so it cannot be copied");
  }
  sender_.end.pid = start_child({.program = find_in_path("cat"),
                                 .argv = {"cat"},
                                 .environment = {},
                                 .input_fd = file_.get(),
                                 .output_fd = pipe_.write.get()});
  sender_.end.how = ProcessEnd::How::kRunning;
}

int64_t CommandInput::sent_bytes() const {
  return earlier_bytes_ + (file_.open() ? ::lseek(file_.get(), 0, SEEK_CUR) : 0);
}

}  // namespace millrace
