// Processes on other machines: the file of hosts, and the command that ssh hands to each host's
// shell. Pure functions; used by launch.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace millrace {

struct Host {
  std::string name;  // as ssh takes it: host, or user@host
  int slots = 1;     // processes that it takes
  // For the workers of a script only:
  std::vector<std::string> devices{};  // such as "cuda:0"
  std::string program{};               // the path of `millrace` there; empty: it is looked for
  bool may_copy = true;                // this machine's worker, if the host has no matching one
  std::string cache{};                 // MILLRACE_CACHE there; empty: the host's own
};

// The bytes of a hosts file, in any encoding that decode_text accepts: one host per line,
// optionally followed by `slots=N` or `:N`, `devices=A,B`, `program=PATH`, `cache=PATH` and
// `copy=no`; `#` begins a comment. Throws Error(kBadFile) with file and line for anything else, a
// host named twice, a file without hosts, and more than 2^20 slots in all.
std::vector<Host> parse_hosts(const std::string& bytes, const std::string& file);
// Reads and parses the file that --hosts names.
std::vector<Host> read_hosts(const std::string& file);
// The same for a list of such lines, in which a host may repeat. Throws Error(kInvalidArgument).
std::vector<Host> parse_host_lines(const std::vector<std::string>& lines);

// Where a process runs: its host, and its number there. Hosts are filled in order.
struct HostPlace {
  std::string host;
  int local_process = 0;
};
// Throws Error(kInvalidArgument) when the hosts have fewer slots.
std::vector<HostPlace> place_on_hosts(const std::vector<Host>& hosts, int num_processes);
int total_slots(const std::vector<Host>& hosts);

// What the shell of remote_command() has said on either output.
struct RemoteReport {
  bool started = false;
  std::optional<int> status;  // the program's

  // Removes such a report from one line of output. Returns whether the line held nothing else.
  bool take(std::string_view& line);
};

// What the remote shell runs: the program, in `folder`, under a small shell that reads its standard
// input, sends the program each signal named there (a line "TERM"), and kills it when the input
// closes, so that nothing outlives the connection. Returns with the program's status, 128 plus the
// signal for one that was killed. The input starts with variables_input() of remote_shell.h, and
// may hold closing_signal_input().
std::string remote_command(const std::string& folder, const std::string& program,
                           const std::vector<std::string>& arguments);

}  // namespace millrace
