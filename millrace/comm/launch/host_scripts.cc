#include "millrace/comm/launch/host_scripts.h"

#include <fmt/format.h>

#include <cstdlib>
#include <filesystem>
#include <string_view>

#include "millrace/comm/launch/environment.h"
#include "millrace/comm/launch/launch.h"

namespace millrace {
namespace {

constexpr std::string_view kFactMark = "millrace-host ";

// Reports go to both outputs, because a remote shell may discard one. A file is whole if its size
// is right, and nothing has written to it since its checksum was compared.
constexpr const char* kShellFunctions =
    R"sh(say() { printf 'millrace-host %s\n' "$*" >&2; printf 'millrace-host %s\n' "$*"; }
is_whole() { [ -f "$1" ] && [ -f "$1.checked" ] && ! [ "$1" -nt "$1.checked" ] && [ "$(wc -c < "$1")" -eq "$2" ]; }
say started yes
)sh";

// The Python package goes through its interpreter, which finds PyTorch and checks its version.
constexpr const char* kFindMillrace = R"sh(program=$1 python=$2
shift 2
if [ ! -x "$program" ]; then exec millrace "$@"; fi
if [ -x "$python" ]; then exec "$python" -m millrace "$@"; fi
exec "$program" "$@")sh";

// The cache folder is that of default_cache_dir().
constexpr const char* kProbe = R"sh(say system "$(uname -s) $(uname -m)"
say libc "$(getconf GNU_LIBC_VERSION 2>/dev/null)"
say client "${SSH_CONNECTION%% *}"
say cache "${MILLRACE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/millrace}"
if [ $# -gt 0 ]; then "$@"; say status "$?"; fi)sh";

// Only bash can open a connection. Without it, the worker's start finds a missing route.
constexpr const char* kTestRoute = R"sh(test_route() {
  say asks route
  read -r port addresses || exit
  [ -n "$port" ] || return 0
  for address in $addresses; do
    said=$(timeout 8 bash --norc -c ': < "/dev/tcp/$0/$1"' "$address" "$port" 2>&1)
    case $? in
      1) say unreachable "$address ($(printf '%s\n' "$said" | sed 's/.*: //;q'))" ;;
      124) say unreachable "$address (Connection timed out)" ;;
      *) return 0 ;;
    esac
  done
  say route none
  exit 1
}
)sh";

// Hosts may share the folder, and copy at the same time. `head` may read ahead, so a file is sent
// only once it is wanted.
constexpr const char* kReceiveFile = R"sh(receive() {
  mkdir -p "$folder/$1" || exit
  find "$folder/$1" -name 'part.*' -mmin +10 -exec rm -f {} + 2>/dev/null
  part=$(mktemp "$folder/$1/part.XXXXXX") || exit
  trap 'rm -f "$part"' EXIT
  trap 'exit 1' HUP PIPE TERM
  say wants "$2"
  head -c "$3" > "$part" || exit
  found=$(sha256sum < "$part") || exit
  if [ "${found%% *}" != "$1" ]; then echo "the checksum of $2 is wrong" >&2; exit 1; fi
  sync "$part" 2>/dev/null
  is_whole "$file" "$3" || { chmod 700 "$part" && mv -f "$part" "$file" && touch "$file.checked"; } || exit
  rm -f "$part"
}
)sh";

// Its arguments are the folder, the checksum of all files, the checksum, name and size of each, a
// dash, and the worker's command. It deletes what has been unused for 30 days.
constexpr const char* kCopy = R"sh(folder=$1 all=$2 missing=
shift 2
umask 077
mkdir -p "$folder/$all" && touch "$folder/$all" || exit
look() {
  while [ "$1" != - ]; do
    if is_whole "$folder/$1/$2" "$3"; then touch "$folder/$1"; else say missing "$2"; missing=yes; fi
    shift 3
  done
}
look "$@"
find "$folder"/???????????????????????????????????????????????????????????????? -prune -mtime +30 -exec rm -rf {} + 2>/dev/null
[ -z "$missing" ] || test_route
while [ "$1" != - ]; do
  file=$folder/$1/$2
  [ -z "$missing" ] || is_whole "$file" "$3" || receive "$1" "$2" "$3"
  [ -h "$folder/$all/$2" ] || ln -s "../$1/$2" "$folder/$all/$2"
  shift 3
done
shift
exec "$@")sh";

// The loader replaces $ORIGIN by the program's folder, whose path may hold a colon.
constexpr const char* kStartCopy =
    R"sh(export LD_LIBRARY_PATH="\$ORIGIN/../$1${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
shift
exec "$@")sh";

Words reporting_script(const std::string& script, const Words& arguments) {
  Words words = {"sh", "-c", kShellFunctions + script, "sh"};
  words.insert(words.end(), arguments.begin(), arguments.end());
  return words;
}

std::string workers_folder(const std::string& cache) {
  return std::filesystem::path("/") / cache / "workers";  // a worker's own folder is the root
}

}  // namespace

std::string host_fact(const std::string& key, const std::string& value) {
  return fmt::format("{}{} {}\n", kFactMark, key, value);
}

HostFacts::HostFacts(const std::vector<std::string>& lines) {
  for (const std::string& line : lines) {
    const std::size_t mark =
        line.find(kFactMark);  // it may follow a login script's unfinished line
    if (mark == std::string::npos) {
      last_other_line = line;
      continue;
    }
    const std::string fact = line.substr(mark + kFactMark.size());
    const std::size_t space = fact.find(' ');
    values[fact.substr(0, space)].insert(space == std::string::npos ? "" : fact.substr(space + 1));
  }
}

std::string HostFacts::value(const std::string& key) const {
  const auto found = values.find(key);
  return found == values.end() ? "" : *found->second.begin();
}

std::set<std::string> HostFacts::all(const std::string& key) const {
  const auto found = values.find(key);
  return found == values.end() ? std::set<std::string>() : found->second;
}

const std::string& own_program() {
  static const std::string path = std::filesystem::canonical(kThisProgram);
  return path;
}

Words installed_program() {
  const char* python = std::getenv(kInterpreterVariable);
  return {"sh", "-c", kFindMillrace, "sh", own_program(), python == nullptr ? "" : python};
}

Words probe_command(const Words& program) {
  Words words = reporting_script(kProbe, program);
  if (!program.empty()) {
    words.emplace_back(kIdentityCommand);
  }
  return words;
}

Words copy_command(const std::string& cache, const WorkerFiles& worker,
                   const std::string& checksum) {
  Words words = reporting_script(std::string(kTestRoute) + kReceiveFile + kCopy,
                                 {workers_folder(cache), checksum});
  for (const WorkerFile& file : worker.files()) {
    words.insert(words.end(), {file.checksum, file.name, std::to_string(file.bytes)});
  }
  words.emplace_back("-");
  const Words program = copied_program(cache, worker, checksum);
  words.insert(words.end(), program.begin(), program.end());
  words.insert(words.end(), {kIdentityCommand, "cuda"});
  return words;
}

Words copied_program(const std::string& cache, const WorkerFiles& worker,
                     const std::string& checksum) {
  const WorkerFile& program = worker.files().front();
  return {
      "sh",       "-c",
      kStartCopy, "sh",
      checksum,   fmt::format("{}/{}/{}", workers_folder(cache), program.checksum, program.name)};
}

}  // namespace millrace
