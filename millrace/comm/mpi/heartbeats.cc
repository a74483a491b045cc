#include "millrace/comm/mpi/heartbeats.h"

#include <fmt/format.h>

#include "millrace/base/clock.h"

namespace millrace {
namespace {

constexpr int kHeartbeatTag = 3;  // after those of frames and payloads

}  // namespace

MpiHeartbeats::MpiHeartbeats(MPI_Comm comm, int process, int num_processes, double timeout_s)
    : comm_(comm), clock_(num_processes, timeout_s, monotonic_s()) {
  for (int other = 0; other < num_processes; ++other) {
    if ((other == 0) != (process == 0)) {
      sends_[other] = MPI_REQUEST_NULL;
    }
  }
}

bool MpiHeartbeats::is_due() { return clock_.tick(monotonic_s()); }

// MPI's errors are left to the wire's own requests, which meet them too.
std::vector<int> MpiHeartbeats::beat(const std::function<bool(int)>& is_active) {
  receive_all();
  std::vector<int> silent;
  for (auto& [process, request] : sends_) {
    if (!is_active(process)) {
      continue;
    }
    int sent = 0;
    if (MPI_Test(&request, &sent, MPI_STATUS_IGNORE) == MPI_SUCCESS && sent != 0) {
      MPI_Isend(nullptr, 0, MPI_BYTE, process, kHeartbeatTag, comm_, &request);
    }
    if (clock_.is_silent(process)) {
      silent.push_back(process);
    }
  }
  return silent;
}

void MpiHeartbeats::receive_all() {
  int found = 0;
  MPI_Status status;
  while (MPI_Iprobe(MPI_ANY_SOURCE, kHeartbeatTag, comm_, &found, &status) == MPI_SUCCESS &&
         found != 0) {
    MPI_Recv(nullptr, 0, MPI_BYTE, status.MPI_SOURCE, kHeartbeatTag, comm_, MPI_STATUS_IGNORE);
    clock_.heard(status.MPI_SOURCE);
  }
}

std::string MpiHeartbeats::silence_text() const {
  return fmt::format(
      "sent no heartbeat for {:g} s (parallel.timeout_s): the process is frozen, or its host is "
      "unreachable",
      clock_.timeout_s());
}

void MpiHeartbeats::finish() {
  receive_all();
  for (auto& [process, request] : sends_) {
    if (request != MPI_REQUEST_NULL) {
      MPI_Request_free(&request);
    }
  }
}

}  // namespace millrace
