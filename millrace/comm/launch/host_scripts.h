// The shell scripts that look for a worker on another host, and copy one there. They need only a
// POSIX shell and the usual utilities, and report in lines of "millrace-host KEY VALUE".
//
// A copy is in the folder `workers` of the host's cache. Each file is in a folder that is named by
// its checksum, so an upgrade copies only what has changed. It gets its name only after its
// checksum was compared. Another folder links to all files of one worker. Pure functions.
#pragma once

#include <map>
#include <set>
#include <string>
#include <vector>

#include "millrace/comm/launch/worker_files.h"

namespace millrace {

// The first argument that makes `millrace` report "worker", and with a further one also "cuda".
inline constexpr const char* kIdentityCommand = "internal-identity";

using Words = std::vector<std::string>;

// One such line.
std::string host_fact(const std::string& key, const std::string& value);

struct HostFacts {
  explicit HostFacts(const std::vector<std::string>& lines = {});
  std::string value(const std::string& key) const;  // empty if it was not reported
  std::set<std::string> all(const std::string& key) const;

  std::map<std::string, std::set<std::string>> values;
  std::string last_other_line;  // usually an error
};

// This program's path, as it was at the first call. A new installation may replace the file.
const std::string& own_program();

// Starts the host's own Millrace: the installation at the same path as ours, else the one in PATH.
Words installed_program();

// Reports "system", "libc", "client" (of ssh) and "cache". If `program` is not empty, it runs that
// with kIdentityCommand, and reports its "status".
Words probe_command(const Words& program);

// Each of these takes the reported cache folder, and files that have their checksums.
// Completes the copy in one login, and then runs the worker with kIdentityCommand. If files are
// "missing", it reports them, "asks" for a line "PORT ADDRESS...", and connects to one of these. It
// reports each that is "unreachable", and "route none" if all are. An empty line skips that test.
// Then it reports that it "wants" a file, reads that from its input, and so on.
Words copy_command(const std::string& cache, const WorkerFiles& worker,
                   const std::string& checksum);
// Starts the copied worker.
Words copied_program(const std::string& cache, const WorkerFiles& worker,
                     const std::string& checksum);

}  // namespace millrace
