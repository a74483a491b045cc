#include "millrace/comm/launch/hosts.h"

#include <fmt/format.h>

#include <algorithm>
#include <cctype>
#include <charconv>
#include <filesystem>
#include <set>
#include <sstream>
#include <string_view>
#include <system_error>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/shell.h"
#include "millrace/base/text.h"
#include "millrace/base/text_file.h"
#include "millrace/comm/launch/remote_shell.h"

namespace millrace {
namespace {

constexpr std::string_view kSlots = "slots=";
constexpr int kMaxTotalSlots = 1 << 20;  // the limit of parallel.workers

// A background process would read nothing from standard input and wait for no signal, hence the
// copy of it for the second one, which stands between the connection and the program.
// Reports go to both outputs, because a remote shell may discard one.
constexpr const char* kWatch =
    R"(report() { echo "millrace-remote $1" >&2; (echo "millrace-remote $1") 2>/dev/null; }
report started
exec 3<&0
"$@" </dev/null 3<&- &
program=$!
{ closing=KILL
  while read -r name other; do
    if [ -n "$other" ]; then closing=$other; else kill -s "$name" "$program"; fi
  done
  kill -s "$closing" "$program"; } <&3 >/dev/null 2>&1 &
watcher=$!
exec 3<&-
wait "$program" 2>/dev/null
status=$?
kill -s KILL "$watcher" 2>/dev/null
wait "$watcher" 2>/dev/null
report "$status"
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

// Rewrites MPICH's `host:N` and `[address]:N` as `host slots=N`. An IPv6 address has several
// colons.
std::vector<std::string> with_named_slots(std::vector<std::string> words) {
  constexpr int kSshPort = 22;
  constexpr int kMaxPlausibleSlots = 1024;
  const std::string word = words[0];
  const std::size_t colon = word.rfind(':');
  if (word.starts_with("ssh://") || colon == std::string::npos ||
      (colon != word.find(':') && word[colon - 1] != ']')) {
    return words;
  }
  int slots = 0;
  const char* end = word.data() + word.size();
  const char* stop = std::from_chars(word.data() + colon + 1, end, slots).ptr;
  if (colon == 0 || stop != end || slots < 1) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("expected HOST:N with 1 or more slots, found {}", in_quotes(word)));
  }
  if (slots == kSshPort || slots > kMaxPlausibleSlots || words.size() > 1) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("{} could give a port or a number of slots; set a port in your ssh "
                            "configuration, and write slots as `HOST slots=N`",
                            in_quotes(word)));
  }
  return {word.substr(0, colon), fmt::format("{}{}", kSlots, slots)};
}

// The name as ssh takes it. Rejects the lists and patterns of other launchers.
std::string ssh_destination(std::string name) {
  if (name.starts_with("ssh://")) {
    return name;
  }
  const std::size_t host = name.rfind('@') + 1;
  if (name[host] == '[' && name.ends_with(']') && std::ranges::count(name, ':') > 1) {
    name.erase(host, 1).pop_back();
  }
  const auto colons = std::ranges::count(name, ':');
  const bool is_address = colons >= 6 || name.find("::") != std::string::npos;
  if (host == name.size() || (colons > 0 && !is_address) ||
      name.find_first_of(",;*?[]{}()\"'", host) != std::string::npos) {
    throw Error(ErrorCode::kBadFile, fmt::format("expected one host's name, found {}; write each "
                                                 "host on its own line, as `HOST slots=N`",
                                                 in_quotes(name)));
  }
  return name;
}

int parse_slots(const std::string& value, const std::string& word) {
  int slots = 0;
  const char* end = value.data() + value.size();
  if (std::from_chars(value.data(), end, slots).ptr != end || slots < 1) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("expected slots=N with a whole number of 1 or more, found {}",
                            in_quotes(word)));
  }
  return slots;
}

// TYPE or TYPE:INDEX. Only the host can tell whether it has the device.
bool is_device_name(const std::string& name) {
  const std::size_t colon = name.find_first_not_of("abcdefghijklmnopqrstuvwxyz");
  return !name.empty() && colon != 0 &&
         (colon == std::string::npos ||
          (name[colon] == ':' && colon + 1 < name.size() &&
           name.find_first_not_of("0123456789", colon + 1) == std::string::npos));
}

std::vector<std::string> parse_devices(const std::string& value, const std::string& word) {
  std::vector<std::string> devices = split(value, ',');
  if (devices.empty() || !std::ranges::all_of(devices, is_device_name) ||
      std::set<std::string>(devices.begin(), devices.end()).size() < devices.size()) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("expected different devices, as in devices=cuda:0,cuda:1, found {}",
                            in_quotes(word)));
  }
  return devices;
}

Host parse_host(const std::vector<std::string>& words) {
  const auto refuse = [](const std::string& message) {
    return Error(ErrorCode::kBadFile, message);
  };
  Host host;
  host.name = ssh_destination(words[0]);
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
  std::set<std::string> keys;
  for (std::size_t i = 1; i < words.size(); ++i) {
    const std::size_t equals = words[i].find('=');
    std::string key = words[i].substr(0, equals);
    std::ranges::transform(key, key.begin(), [](unsigned char c) { return std::tolower(c); });
    const std::string value = equals == std::string::npos ? "" : words[i].substr(equals + 1);
    const bool is_new = keys.insert(key).second;
    const bool is_path = key == "program" || key == "cache";
    if (is_new && key == "slots") {
      host.slots = parse_slots(value, words[i]);
    } else if (is_new && key == "devices") {
      host.devices = parse_devices(value, words[i]);
    } else if (is_new && is_path && value.starts_with('/')) {
      (key == "program" ? host.program : host.cache) = value;
    } else if (is_new && is_path && value.starts_with('~')) {
      throw refuse(
          fmt::format("expected {}=/PATH, found {}; `~` is not expanded, so write the whole path",
                      key, in_quotes(words[i])));
    } else if (is_new && key == "copy" && (value == "yes" || value == "no")) {
      host.may_copy = value == "yes";
    } else {
      throw refuse(fmt::format(
          "expected slots=N, devices=A,B, program=/PATH, cache=/PATH or copy=no, found {}{}",
          in_quotes(words[i]), i > 1 ? " too" : ""));
    }
  }
  return host;
}

// Adds the line's host, if it has one, and counts its slots.
bool add_host(const std::string& line, std::vector<Host>& hosts, int& slots) {
  const std::vector<std::string> words = host_words(line);
  if (words.empty()) {
    return false;
  }
  hosts.push_back(parse_host(with_named_slots(words)));
  if (hosts.back().slots > kMaxTotalSlots - slots) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("the hosts have more than {} slots in all; list fewer",
                            format_count(kMaxTotalSlots)));
  }
  slots += hosts.back().slots;
  return true;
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
    try {
      if (!add_host(line, hosts, slots)) {
        continue;
      }
    } catch (Error& error) {
      throw error.in_file(file, number);
    }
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

std::vector<Host> read_hosts(const std::string& file) {
  if (std::error_code error; !std::filesystem::exists(file, error) && !error) {
    throw Error(
        ErrorCode::kBadFile,
        "cannot open: No such file or directory; --hosts takes a file with one host per line")
        .in_file(file);
  }
  return parse_hosts(read_file(file), file);
}

std::vector<Host> parse_host_lines(const std::vector<std::string>& lines) {
  std::vector<Host> hosts;
  int slots = 0;
  for (const std::string& line : lines) {
    try {
      add_host(line, hosts, slots);
    } catch (const Error& error) {
      throw Error(ErrorCode::kInvalidArgument, "hosts: " + error.message());
    }
  }
  if (hosts.empty()) {
    throw Error(ErrorCode::kInvalidArgument, "hosts: expected at least one host, found none");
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

bool RemoteReport::take(std::string_view& line) {
  constexpr std::string_view kReportMark = "millrace-remote ";
  const std::size_t at = line.rfind(kReportMark);  // it may follow an unfinished line
  if (at == std::string_view::npos) {
    return false;
  }
  std::string_view word = line.substr(at + kReportMark.size());
  word.remove_suffix(word.ends_with('\r') ? 1 : 0);
  int value = 0;
  const auto [stop, error] = std::from_chars(word.data(), word.data() + word.size(), value);
  if (error == std::errc() && stop == word.data() + word.size()) {
    status = value;
  } else if (word != "started") {
    return false;
  }
  started = true;
  line = line.substr(0, at);
  return line.empty();
}

std::string remote_command(const std::string& folder, const std::string& program,
                           const std::vector<std::string>& arguments) {
  return fmt::format("cd {} && exec {} {}", shell_quoted(folder),
                     shell_command(with_input_variables({"sh", "-c", kWatch, "sh", program})),
                     shell_command(arguments));
}

}  // namespace millrace
