// Joins the world of processes that a WorldPlace describes, by the engine it names. The one place
// that knows which engines this build has.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "millrace/comm/control/control_plane.h"
#include "millrace/comm/joined/joined.h"
#include "millrace/core/world_place.h"

namespace millrace {

// Blocks until all processes of `place` have found each other, at most `timeout_s`. Null for "mpi",
// whose processes need no rendezvous. Throws kUnsupported for an engine that this build lacks, and
// what rendezvous() throws.
std::shared_ptr<ControlPlane> meet_processes(WorldPlace place, RendezvousOptions options,
                                             double timeout_s);

// Calls rendezvous(), and finds process 0's port in the launcher's store if there is one.
Rendezvous launcher_rendezvous(WorldPlace place, RendezvousOptions options, double timeout_s);

// The world of the current generation of `control`, which meet_processes() returned for `place`.
// Blocks at most options.timeout_s. `link_delay_s` is added to the time of everything that passes
// between processes (joined/delayed_wire.h); the same on all. Throws kUnsupported if MPI or NCCL
// cannot be loaded, saying what to install; kInvalidArgument for several ranks a process with
// "nccl"; kTimeout or kPeerLost when the processes cannot connect.
std::unique_ptr<JoinedWorld> join_world(const WorldPlace& place,
                                        const std::shared_ptr<ControlPlane>& control,
                                        JoinedOptions options, double link_delay_s = 0);

// Those between processes that this build has: of "gloo", "nccl" and "mpi".
std::vector<std::string> built_engines();

}  // namespace millrace
