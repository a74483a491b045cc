// GroupBackends: brings the collectives of one group's processes to a c10d backend. Device tensors
// go to the world's device backend, or are staged on the host. For one thread at a time.
#pragma once

#include <functional>
#include <memory>
#include <vector>

#include "millrace/comm/c10d/backend_group.h"
#include "millrace/comm/communicator.h"
#include "millrace/comm/joined/device_transfers.h"

namespace millrace {

class GroupBackends {
 public:
  struct Setup {
    std::vector<int> processes;
    BackendGroup::Options host;          // connected at its first call
    DeviceTransfers* devices = nullptr;  // if the world has a device backend
    DeviceTransfers::GroupMaximum maximum;
    std::function<void(const BackendGroup::Wait&)> run_wait;  // so that the world can report stalls
  };

  GroupBackends(Setup setup, const AbortFlag& abort, ProcessCounters& counters);

  // The call's tensors may be empty, and on any device. On a device backend the values travel as
  // `dtype`. Throws kInvalidArgument for tensors that do not fit the call.
  std::unique_ptr<PendingCollective> start(const BackendCall& call, at::ScalarType dtype);

 private:
  const Setup setup_;
  const AbortFlag& abort_;
  ProcessCounters& counters_;
  std::unique_ptr<BackendGroup> host_;
};

// For a collective that is complete.
std::unique_ptr<PendingCollective> finished_collective(const Transfer& transfer);

}  // namespace millrace
