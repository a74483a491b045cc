// One process that the launcher starts: its descriptors, its end, and the lines that it prints.
// Linux only, as all of the launcher. One thread.
#pragma once

#include <sys/types.h>

#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/base/descriptor.h"

namespace millrace {

struct Pipe {
  Descriptor read;
  Descriptor write;
};
// Both ends close on exec. Throws Error(kInternal).
Pipe make_pipe();
void set_nonblocking(const Descriptor& descriptor);

struct ChildRequest {
  std::string program;            // a path, not looked for
  std::vector<std::string> argv;  // with argv[0]
  std::vector<std::string> environment;
  // What becomes its standard streams; -1: /dev/null for input, ours for the others.
  int input_fd = -1;
  int output_fd = -1;
  int error_fd = -1;
  int inherited_fd = -1;  // stays open over exec
};

// Starts it in a process group of its own, with no signal blocked and all handled by default,
// except that an ignored SIGHUP stays ignored. It
// dies with this process (and with the thread that calls this, which therefore must be the main
// one). Throws Error(kInternal) that names the program when it cannot be started.
pid_t start_child(const ChildRequest& request);

// Executes `program`, a path or a name in PATH, in place of this process. Throws Error(kInternal).
[[noreturn]] void replace_process(const std::string& program, std::vector<std::string> argv);

// Whether the process is stopped by a signal just now.
bool is_stopped(pid_t pid);
// Whether it has ended, reaped or not; of any process of this machine.
bool has_ended(pid_t pid);

// Prints "millrace: TEXT" on standard error. A failure to print is ignored.
void print_launcher_line(std::string_view text);

// Passes on what comes out of a pipe to the descriptor `target`, line by line, each behind a
// prefix.
// Standard output also gets unfinished lines, and is buffered while its reader is slow.
class LineForwarder {
 public:
  // Lines of which `takes` says true are not passed on. It may shorten the others.
  LineForwarder(Descriptor source, int target, std::string prefix,
                std::function<bool(std::string_view&)> takes);

  int fd() const { return source_.get(); }
  bool open() const { return source_.open(); }
  bool has_pending() const { return !pending_.empty(); }
  // All that is there now, without waiting. Closes at the end.
  void forward();
  // All that is there, a last line without its end too; then closes.
  void finish();

 private:
  void write_line(std::string_view line, bool is_whole);
  void write_pending(int timeout_ms);

  Descriptor source_;
  int target_;
  std::string prefix_;
  std::function<bool(std::string_view&)> takes_;
  std::string rest_;
  std::string pending_;  // for standard output
};

}  // namespace millrace
