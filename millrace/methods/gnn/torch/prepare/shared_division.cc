#include "millrace/methods/gnn/torch/prepare/shared_division.h"

#include <new>
#include <optional>
#include <string>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace::internal {

gnn::Division shared_division(World* world, const gnn::Adjacency& neighbours, int num_partitions,
                              int num_chunks, uint64_t seed) {
  if (world == nullptr || !world->spans_processes()) {
    return gnn::divide(neighbours, num_partitions, num_chunks, seed);
  }
  gnn::Division division{num_partitions, num_chunks, {}};
  std::optional<std::pair<ErrorCode, std::string>> failure;
  try {
    if (world->leads()) {
      division = gnn::divide(neighbours, num_partitions, num_chunks, seed);
    }
  } catch (const Error& error) {
    failure.emplace(error.code(), error.message());
  } catch (const std::bad_alloc&) {
    failure.emplace(ErrorCode::kOutOfMemory,
                    "process 0 ran out of memory while partitioning the graph");
  }
  failure = broadcast(world, failure, kPatienceS);
  if (failure) {
    throw Error(failure->first, failure->second);
  }
  division.part = broadcast(world, division.part, kPatienceS);
  if (std::ssize(division.part) != neighbours.num_rows()) {
    throw Error(ErrorCode::kInvalidArgument,
                "this process's graph has another number of nodes than that of process 0; give all "
                "hosts the same files")
        .at_key("data");
  }
  return division;
}

}  // namespace millrace::internal
