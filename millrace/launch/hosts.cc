#include "millrace/launch/hosts.h"

#include <fmt/format.h>

#include <algorithm>
#include <cctype>
#include <charconv>
#include <set>
#include <sstream>
#include <string_view>
#include <system_error>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/base/text_file.h"

namespace millrace {
namespace {

constexpr std::string_view kSlots = "slots=";
constexpr int kMaxTotalSlots = 1 << 20;  // the limit of parallel.workers

// A background process would read nothing from standard input and wait for no signal, hence the
// copy of it for the second one, which stands between the connection and the program.
constexpr const char* kWatch = R"(exec 3<&0
"$@" </dev/null 3<&- &
program=$!
{ while read -r name; do kill -s "$name" "$program"; done; kill -s KILL "$program"; } <&3 >/dev/null 2>&1 &
watcher=$!
exec 3<&-
wait "$program" 2>/dev/null
status=$?
kill -s KILL "$watcher" 2>/dev/null
wait "$watcher" 2>/dev/null
exit "$status")";

// The words before any comment. `slots = 2` is one word, and no-break spaces separate words too.
std::vector<std::string> host_words(std::string line) {
  line.resize(std::min(line.find('#'), line.size()));
  for (std::size_t at = 0; (at = line.find("\xC2\xA0", at)) != std::string::npos;) {
    line.replace(at, 2, "  ");
  }
  std::istringstream stream(line);
  std::vector<std::string> words;
  for (std::string word; stream >> word;) {
    if (!words.empty() && (word.starts_with('=') || words.back().ends_with('='))) {
      words.back() += word;
    } else {
      words.push_back(word);
    }
  }
  return words;
}

Host parse_host(const std::vector<std::string>& words) {
  const auto refuse = [](const std::string& message) {
    return Error(ErrorCode::kBadFile, message);
  };
  Host host;
  host.name = words[0];
  if (host.name[0] == '-' || host.name.find('=') != std::string::npos) {
    throw refuse(fmt::format("expected a host's name, found {}", in_quotes(host.name)));
  }
  const auto odd =
      std::ranges::find_if(host.name, [](unsigned char c) { return c < ' ' || c > '~'; });
  if (odd != host.name.end()) {
    throw refuse(fmt::format(
        "the host {} contains byte 0x{:02x}, which is not printable ASCII; retype the name",
        in_quotes(host.name), static_cast<unsigned char>(*odd)));
  }
  if (words.size() > 2) {
    throw refuse(fmt::format("expected a host and slots=N, found {} too", in_quotes(words[2])));
  }
  if (words.size() == 2) {
    const std::string_view word = words[1];
    const char* end = word.data() + word.size();
    const std::size_t skip = std::min(kSlots.size(), word.size());
    const auto [stop, error] = std::from_chars(word.data() + skip, end, host.slots);
    const bool named = std::ranges::equal(
        word.substr(0, skip), kSlots, [](unsigned char a, char b) { return std::tolower(a) == b; });
    if (!named || error != std::errc() || stop != end || host.slots < 1) {
      throw refuse(fmt::format("expected slots=N with a whole number of 1 or more, found {}",
                               in_quotes(word)));
    }
  }
  return host;
}

}  // namespace

std::vector<Host> parse_hosts(const std::string& bytes, const std::string& file) {
  std::vector<Host> hosts;
  std::set<std::string> names;
  int slots = 0;
  int number = 0;
  std::istringstream lines(decode_text(bytes, file));
  for (std::string line; std::getline(lines, line);) {
    ++number;
    const std::vector<std::string> words = host_words(line);
    if (words.empty()) {
      continue;
    }
    try {
      hosts.push_back(parse_host(words));
    } catch (Error& error) {
      throw error.in_file(file, number);
    }
    if (hosts.back().slots > kMaxTotalSlots - slots) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("the hosts have more than {} slots in all; list fewer",
                              format_count(kMaxTotalSlots)))
          .in_file(file, number);
    }
    slots += hosts.back().slots;
    if (!names.insert(hosts.back().name).second) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("the host {} is listed twice; list it once with slots=N",
                              in_quotes(hosts.back().name)))
          .in_file(file, number);
    }
  }
  if (hosts.empty()) {
    throw Error(ErrorCode::kBadFile, "expected one host per line, found none").in_file(file);
  }
  return hosts;
}

int total_slots(const std::vector<Host>& hosts) {
  int slots = 0;
  for (const Host& host : hosts) {
    slots += host.slots;
  }
  return slots;
}

std::vector<HostPlace> place_on_hosts(const std::vector<Host>& hosts, int num_processes) {
  std::vector<HostPlace> places;
  for (const Host& host : hosts) {
    for (int i = 0; i < host.slots && static_cast<int>(places.size()) < num_processes; ++i) {
      places.push_back({host.name, i});
    }
  }
  if (static_cast<int>(places.size()) < num_processes) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected hosts with {} slots in all, as --processes says, found {}; "
                            "give hosts more slots=N",
                            num_processes, places.size()));
  }
  return places;
}

std::string shell_quoted(const std::string& word) {
  std::string quoted = "'";
  for (char letter : word) {
    quoted += letter == '\'' ? std::string("'\\''") : std::string(1, letter);
  }
  return quoted + "'";
}

std::string remote_command(const std::string& folder, const std::vector<std::string>& variables,
                           const std::string& program, const std::vector<std::string>& arguments) {
  std::string command = fmt::format("cd {} && exec env", shell_quoted(folder));
  for (const std::string& variable : variables) {
    command += " " + shell_quoted(variable);
  }
  command += fmt::format(" sh -c {} sh {}", shell_quoted(kWatch), shell_quoted(program));
  for (const std::string& argument : arguments) {
    command += " " + shell_quoted(argument);
  }
  return command;
}

}  // namespace millrace
