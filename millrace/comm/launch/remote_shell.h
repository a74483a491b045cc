// The ssh commands of the launcher: their arguments, the error for a failed login, and short
// commands whose output it reads. Main thread only.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/launch/start_process.h"

namespace millrace {

// `shell`, which is "ssh" or the value of MILLRACE_SSH, and its options.
std::vector<std::string> remote_shell_words(const std::string& shell);
// Runs `command` in the host's `sh`, whatever the user's login shell is.
std::vector<std::string> remote_shell_argv(const std::string& shell, const std::string& host,
                                           const std::string& command);

// Variables ("NAME=value") reach another host on standard input, because its command lines and ours
// are visible to other users. with_input_variables() returns a command that reads them, and then
// executes `command` with the rest of its input. variables_input() returns that input.
std::vector<std::string> with_input_variables(const std::vector<std::string>& command);
Pipe variables_input(const std::vector<std::string>& variables);
// A later line of input, which replaces the signal that remote_command() sends when its input ends.
std::string closing_signal_input(std::string_view signal);
// Whether a line of output is such input, which a remote shell with a terminal echoes.
bool is_echoed_variable(std::string_view line);

// Names the remedy for `last_line`, which the shell has printed. If it is still running, the login
// has taken longer than `waited_s`.
Error login_error(const std::string& shell, const std::string& host, const std::string& last_line,
                  std::optional<double> waited_s);

// " (LINE)", or nothing for an empty line.
std::string in_parentheses(const std::string& line);

// A child process whose output is collected. Destroying it kills the process.
class CapturedCommand {
 public:
  // `argv[0]` is looked for in PATH. Throws what find_in_path() and start_child() throw.
  CapturedCommand(const std::vector<std::string>& argv, const std::vector<std::string>& variables,
                  int input_fd = -1);
  ~CapturedCommand() { child_.kill_and_reap(); }
  CapturedCommand(const CapturedCommand&) = delete;
  CapturedCommand& operator=(const CapturedCommand&) = delete;

  // Reads what it has printed, without waiting.
  bool has_ended();
  bool has_succeeded() const;
  // Of both outputs, without the empty ones.
  const std::vector<std::string>& lines() const { return lines_; }

 private:
  LaunchedChild child_;
  std::vector<std::string> lines_;
};

}  // namespace millrace
