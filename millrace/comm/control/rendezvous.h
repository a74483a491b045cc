// How the processes of a job find each other: process 0 listens, the others connect to it, and it
// checks that they belong together. It stops listening once all are there.
//
// Every connection starts with a TLS handshake, in which both ends prove that they know the job's
// secret. Processes without a secret meet only on one host.
//
// A process may also come only to exchange a status with the others. It may leave at any time, and
// no job starts in that round: those that came to start one wait for the next.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/control/connection.h"
#include "millrace/core/world_place.h"

namespace millrace {

struct RendezvousOptions {
  // How process 0 tells the others its port where the place fixes none. `find_port` returns 0 while
  // the port is unknown. It may also return the port of an earlier attempt: it is asked again until
  // process 0 answers.
  std::function<void(int)> publish_port{};
  std::function<int()> find_port{};
  std::string interfaces{};    // the value of GLOO_SOCKET_IFNAME; empty: not set
  bool several_hosts = false;  // known to be so, even if the place names a loopback address
  // Is called several times a second during the wait. It may throw to give up.
  std::function<void()> on_wait{};
  // Is called once if the wait is long, with a line that says for whom and at which port.
  std::function<void(const std::string&)> on_delay{};
  std::string secret_remedy{};  // how to give the job a secret, for the error if it needs one
  std::string status{};         // if not empty, this process only exchanges statuses
};

struct Rendezvous {
  int process = 0;
  std::vector<std::string> hosts;  // the name of each process's host
  std::string address;             // at which this process is to accept connections for tensors
  // By process. Process 0 has one to every other process, the others one to process 0.
  std::map<int, ControlConnection> connections;
  std::vector<std::string> statuses{};  // by process; none if no process gave one
  // What encrypts tensors between hosts. Nothing if process 0's place turns that off.
  std::optional<std::string> tensor_secret{};
};

// Blocks until all processes of `place` are there, at most the longer of `timeout_s` and its join
// timeout. Throws kInvalidArgument for a port that is in use or where another job answers, another
// secret, none on several hosts, two processes of one number, an unknown interface and too low a
// limit on open files; kUnsupported for an incompatible build of Millrace; kTimeout naming who is
// missing; kPeerLost if process 0 ends, or if another process shuts the place's listener down.
Rendezvous rendezvous(const WorldPlace& place, const RendezvousOptions& options, double timeout_s);

}  // namespace millrace
