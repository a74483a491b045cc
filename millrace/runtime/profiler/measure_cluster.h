// Measures what ranks cost each other: hand-over latency and bandwidth inside a process and between
// processes, and all-reduce speed inside one. The result is a Cluster for `[parallel] cluster =
// "auto"` and `millrace doctor --measure`.
#pragma once

#include <string>

#include "millrace/comm/world.h"
#include "millrace/core/cluster.h"

namespace millrace {

// `workers` ranks as threads of this process. `machine` is recorded. Takes well under a second for
// two. The timed tensors go from one rank's `device`, named as in [train], to another's.
Cluster measure_cluster(int workers, const std::string& machine, const std::string& device = "cpu");

// The ranks of a world of several processes, with a level each for the ranks of a process, the
// processes of a host and the hosts. Between processes it measures the engine's hand-over and what
// that costs ranks which compute meanwhile: from process 0 to process 1 within a host, and to the
// first process of up to three other hosts, of which the slowest counts. Hosts with unequal numbers
// of processes share one level with them, and so do processes with unequal numbers of ranks.
// Collective over the processes; all get process 0's answer.
// Reductions between processes are not measured: their programs are timed by this.
Cluster measure_cluster(World& world, const std::string& machine,
                        const std::string& device = "cpu");

// The latency and bandwidth of host tensors from each process to the next one in a ring. Links with
// different ends are measured at the same time. Collective; all processes get the same answer.
std::vector<NetworkLevel> measure_ring(World& world);

// Processor name, cores and memory of this machine: "AMD EPYC 7763, 2 cores".
std::string machine_name();
double machine_memory_bytes();  // the lesser of its RAM and this process's cgroup limit

}  // namespace millrace
