#include "millrace/methods/gnn/torch/prepare/shared_division.h"

#include <cstring>
#include <new>
#include <string>

#include "millrace/base/error.h"
#include "millrace/train/coordination.h"

namespace millrace::internal {
namespace {

// One byte for the code, then the message.
std::string encoded_division_error(ErrorCode code, const std::string& message) {
  return static_cast<char>(code) + message;
}

}  // namespace

gnn::Division shared_division(World* world, const gnn::Adjacency& neighbours, int num_partitions,
                              int num_chunks, uint64_t seed) {
  if (world == nullptr || !world->spans_processes()) {
    return gnn::divide(neighbours, num_partitions, num_chunks, seed);
  }
  gnn::Division division{num_partitions, num_chunks, {}};
  std::string failure;
  try {
    if (world->leads()) {
      division = gnn::divide(neighbours, num_partitions, num_chunks, seed);
    }
  } catch (const Error& error) {
    failure = encoded_division_error(error.code(), error.message());
  } catch (const std::bad_alloc&) {
    failure = encoded_division_error(ErrorCode::kOutOfMemory,
                                     "process 0 ran out of memory while partitioning the graph");
  }
  failure = world->broadcast(failure, kPatienceS);
  if (!failure.empty()) {
    throw Error(static_cast<ErrorCode>(failure.front()), failure.substr(1));
  }
  division.part.resize(static_cast<std::size_t>(neighbours.num_rows()));
  const std::size_t bytes = division.part.size() * sizeof(int32_t);
  const std::string parts = world->broadcast(
      std::string(reinterpret_cast<const char*>(division.part.data()), world->leads() ? bytes : 0),
      kPatienceS);
  if (parts.size() != bytes) {
    throw Error(ErrorCode::kInvalidArgument,
                "this process's graph has another number of nodes than that of process 0; give all "
                "hosts the same files")
        .at_key("data");
  }
  std::memcpy(division.part.data(), parts.data(), bytes);
  return division;
}

}  // namespace millrace::internal
