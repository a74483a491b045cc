#include "millrace/comm/launch/remote_shell.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <utility>

#include "millrace/base/shell.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/environment.h"

namespace millrace {
namespace {

// Starts each line of variables_input(). A line with nothing else ends them.
constexpr std::string_view kVariableMark = "millrace-variable";

// These commands are built into the shell. The line's dot protects a value's last spaces and
// newlines.
constexpr const char* kReadVariables =
    R"sh(while IFS=' ' read -r millrace_line millrace_line && [ -n "$millrace_line" ]; do
  millrace_line=$(printf %b "$millrace_line")
  export "${millrace_line%.}"
done
exec "$@")sh";

// One line that `printf %b` turns into `text`. Between single quotes, every login shell takes it
// literally. tcsh would act on a newline and on `!`, and fish on two backslashes.
std::string printf_escaped(std::string_view text) {
  std::string escaped;
  for (const char letter : text) {
    const auto byte = static_cast<unsigned char>(letter);
    const bool is_plain = byte >= ' ' && byte <= '~' && byte != '\\' && byte != '\'' && byte != '!';
    escaped += is_plain ? std::string(1, letter) : fmt::format("\\0{:03o}", byte);
  }
  return escaped;
}

}  // namespace

std::vector<std::string> with_input_variables(const std::vector<std::string>& command) {
  std::vector<std::string> words = {"sh", "-c", kReadVariables, "sh"};
  words.insert(words.end(), command.begin(), command.end());
  return words;
}

Pipe variables_input(const std::vector<std::string>& variables) {
  std::string text;
  for (const std::string& variable : variables) {
    text += fmt::format("{} {}.\n", kVariableMark, printf_escaped(variable));
  }
  text += fmt::format("{}\n", kVariableMark);
  Pipe pipe = make_pipe();
  set_nonblocking(pipe.write);
  constexpr std::size_t kLeastPipeBytes = 1 << 16;
  ::fcntl(pipe.write.get(), F_SETPIPE_SZ, static_cast<int>(text.size() + kLeastPipeBytes));
  if (::write(pipe.write.get(), text.data(), text.size()) != std::ssize(text)) {
    throw Error(ErrorCode::kInvalidArgument,
                "the variables for other hosts do not fit in a pipe; pass fewer or shorter ones "
                "with --env");
  }
  return pipe;
}

std::string closing_signal_input(std::string_view signal) {
  return fmt::format("{} {}\n", kVariableMark, signal);
}

bool is_echoed_variable(std::string_view line) { return line.starts_with(kVariableMark); }

std::vector<std::string> remote_shell_words(const std::string& shell) {
  std::vector<std::string> words = {shell, "-o", "BatchMode=yes"};
  if (shell == "ssh") {
    // The user's configuration may be meant for a terminal. Probes keep NAT from forgetting an idle
    // connection, but only Millrace's heartbeats decide when a silent host is lost.
    words.insert(words.end(), {"-T", "-o", "RemoteCommand=none", "-o", "ServerAliveInterval=30",
                               "-o", "ServerAliveCountMax=1000000"});
  }
  return words;
}

std::vector<std::string> remote_shell_argv(const std::string& shell, const std::string& host,
                                           const std::string& command) {
  std::vector<std::string> argv = remote_shell_words(shell);
  argv.push_back(host);
  argv.push_back(
      fmt::format(R"sh(exec sh -c 'eval "$(printf %b "$1")"' sh '{}')sh", printf_escaped(command)));
  return argv;
}

Error login_error(const std::string& shell, const std::string& host, const std::string& last_line,
                  std::optional<double> waited_s) {
  std::string remedy = fmt::format(
      "check that the host is up, that its ssh port (22 by default) is open, and that `{}` "
      "succeeds",
      shell_command({shell, "-o", "BatchMode=yes", host, "true"}));
  if (last_line.find("Host key verification failed") != std::string::npos) {
    remedy = fmt::format("run `{}` once, and check the host's key", shell_command({shell, host}));
  } else if (last_line.find("Permission denied") != std::string::npos) {
    remedy = fmt::format("run `{}`, so that ssh needs no password",
                         shell_command({"ssh-copy-id", host}));
  }
  return {
      waited_s ? ErrorCode::kTimeout : ErrorCode::kPeerLost,
      fmt::format("cannot log in to {}{}; {}", host,
                  waited_s ? fmt::format(" within {:g} s", *waited_s) : in_parentheses(last_line),
                  remedy)};
}

std::string in_parentheses(const std::string& line) {
  return line.empty() ? "" : fmt::format(" ({:.400})", line);
}

CapturedCommand::CapturedCommand(const std::vector<std::string>& argv,
                                 const std::vector<std::string>& variables, int input_fd) {
  Pipe output = make_pipe();
  child_.end.pid = start_child({.program = find_in_path(argv.front()),
                                .argv = argv,
                                .environment = environment_with(variables),
                                .input_fd = input_fd,
                                .output_fd = output.write.get(),
                                .error_fd = output.write.get()});
  child_.lines.emplace_back(
      std::move(output.read), STDERR_FILENO, "", [this](std::string_view& line) {
        if (std::string text = trim(line); !text.empty() && !is_echoed_variable(text)) {
          lines_.push_back(std::move(text));
        }
        return true;
      });
}

bool CapturedCommand::has_ended() {
  child_.forward_lines();
  if (const std::optional<int> status = child_.reap()) {
    child_.set_end(*status);
  }
  return !child_.running();
}

bool CapturedCommand::has_succeeded() const {
  return child_.end.how == ProcessEnd::How::kStatus && child_.end.value == 0;
}

}  // namespace millrace
