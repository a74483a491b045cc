// The messages from a script to a worker process, which holds a part of its model.
//
// A message is the length of its header in 4 bytes (little-endian), the header in JSON, and a
// payload. The header is {"number", "generation", "reply", "commands"}. A command's "do" names one
// of the types below, and its "bytes" are the next ones of the payload. A reply has the same frame
// (remote/executor.h).
//
// The script numbers storages, programs, calls and sums in one series, from 1. Storages that a
// worker creates by itself get negative numbers. A `device` is an index into the process's devices.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <exception>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/model/float32_mode.h"
#include "millrace/model/ir/graph.h"
#include "millrace/runtime/call/call.h"

namespace millrace::remote {

// A tensor in a storage: [storage, dtype, offset, sizes, strides]. Storage 0 is one of zeros, for
// an input that nothing reads.
struct TensorRef {
  int64_t storage = 0;
  at::ScalarType dtype = at::kByte;
  int64_t offset = 0;
  std::vector<int64_t> sizes{};
  std::vector<int64_t> strides{};
  int64_t end_byte = 0;  // of its last element; 0 if it has none
};
using OptionalRefs = std::vector<std::optional<TensorRef>>;

// "write": fills a part of a storage of `size` bytes, and creates the storage if it is new.
struct WriteBytes {
  int64_t storage = 0;
  int device = 0;
  int64_t size = 0;
  int64_t offset = 0;
  std::string_view bytes{};
  bool is_on_host = false;  // instead of the device, as a call's inputs are
};

// "read": appends a part of a storage to the reply's payload.
struct ReadBytes {
  int64_t storage = 0;
  int64_t offset = 0;
  int64_t count = 0;
};

// "forget": frees storages, programs, calls and sums.
struct Forget {
  std::vector<int64_t> numbers{};
};

// "open": creates a storage from the cache on disk. The answer says whether it was there.
struct OpenCached {
  int64_t storage = 0;
  int device = 0;
  int64_t size = 0;
  std::string checksum{};
};

// "map": creates a storage from a file in memory that a script on this host has open, or maps it
// again after it has grown.
struct MapShared {
  int64_t storage = 0;
  int64_t process = 0;
  int64_t descriptor = 0;
  bool copies = false;  // the script writes it again for each command, so readers get copies
};

// "cache": adds a storage to the cache on disk, if there is room.
struct AddToCache {
  int64_t storage = 0;
  std::string checksum{};
  bool is_required = false;  // it is streamed, and must not stay in memory
};

// "op": calls a tensor operator. Its arguments are written as in a model folder, where the value
// "0" is the first of `inputs`. Results that are no arguments go into the new storages of
// `outputs`. Without `outputs`, the answer says where they are.
struct RunOperator {
  GraphNode node{};
  int device = 0;
  std::vector<TensorRef> inputs{};
  std::optional<OptionalRefs> outputs{};
};

// An "op" that is malformed, or names no tensor operator of libtorch or Millrace. It fails when its
// turn comes, as an operator does, so that the worker keeps its weights.
struct RejectedOperator {
  std::exception_ptr failure{};
};

// "load": builds this process's stages of a converted call. The bytes are its manifest.
struct LoadProgram {
  int64_t program = 0;
  std::string_view manifest{};
  std::vector<int64_t> differentiated{};  // the inputs that get gradients
  Plan plan{};
  std::vector<int64_t> ranks{};         // in the world, of each rank of the plan
  std::vector<std::string> tensors{};   // those that this process's layers read
  std::string config{};                 // the tables `parallel` and `train`, as JSON
  std::vector<std::string> streamed{};  // those of `tensors` that are streamed
  std::vector<int64_t> link_ratios{};   // see CallOptions
  // Each is [name, owner, readers, first layer, whether it has a gradient]. A slice adds its first
  // element and their number.
  std::vector<SharedWeight> shared{};
};

// "call": starts a call of a program, once at most `pending` of the accumulator's additions are
// unfinished. `tensors` are those that differ from the program's previous call. The other fields
// are those of Call, whose one input route has the "streamed_inputs" and their "microbatches".
struct StartCall {
  int64_t call = 0;
  int64_t program = 0;
  std::map<std::string, TensorRef> tensors{};
  std::vector<TensorRef> inputs{};
  std::vector<int64_t> sizes{};
  int64_t seed = 0;
  bool sends_weights = false;
  bool is_timed = false;
  int64_t pending = 0;
  InputRoute streamed{};
};

// "run": runs a phase of a call. The answer says where the parts of its CallResult are. Small
// outputs are in the reply's payload, which counts as storage 0.
struct RunPhase {
  int64_t call = 0;
  CallPhase phase = CallPhase::kForward;
  std::vector<OptionalRefs> gradients{};
  int64_t into = 0;              // a mapped storage that takes the results, or 0 for new storages
  bool keeps_gradients = false;  // see Call
  SpareMemoryClaim claim{};      // "growth", and the "jobs" that may share the host
};

// "accumulate", "exchange" and "take" are the functions of Accumulator. The answer to "take" is
// like that to "run", with a list of traces.
struct AccumulateGradients {
  int64_t sum = 0;
  int64_t call = 0;
  std::vector<OptionalRefs> gradients{};
  double scale = 1;
};
struct ExchangeGradients {
  int64_t sum = 0;
};
struct TakeGradients {
  int64_t sum = 0;
};

// "precision": follows a change of the script's TF32 settings.
struct SetPrecision {
  Float32Mode mode{};
};

// "measure": see Job::settle_speeds().
struct SettleSpeeds {};

// "profile": answers with the profile of a call on the CPU, as JSON; see profile_call(). The bytes
// are its manifest. The weights that are not among `tensors` get made-up values.
struct ProfileCall {
  std::string_view manifest{};
  std::vector<int64_t> differentiated{};
  std::string config{};
  std::map<std::string, TensorRef> tensors{};
  std::vector<TensorRef> inputs{};
  int64_t samples = 1;
  double flops_per_s = 0;
};

// "prefetch": from now on, takes the weights of remote/weight_prefetch.h.
struct ExpectPrefetch {};

// "arrivals": appends the FrameArrivals of the last so many seconds to the reply's payload.
struct ListArrivals {
  double seconds = 0;
};

// "give" and "get" move a storage from one worker to another, as messages between their first
// ranks. The giver keeps it until the script has the getter's reply.
struct GiveStorage {
  int64_t storage = 0;
  int64_t rank = 0;      // the getter's
  int64_t transfer = 0;  // the storage's number there
};
struct GetStorage {
  int64_t storage = 0;
  int64_t rank = 0;  // the giver's
  int device = 0;
  int64_t size = 0;
};

// "exit": the script is ending.
struct Exit {};

using Command =
    std::variant<WriteBytes, ReadBytes, Forget, OpenCached, MapShared, AddToCache, RunOperator,
                 RejectedOperator, LoadProgram, StartCall, RunPhase, AccumulateGradients,
                 ExchangeGradients, TakeGradients, SetPrecision, SettleSpeeds, ProfileCall,
                 ExpectPrefetch, ListArrivals, GiveStorage, GetStorage, Exit>;

struct CommandBatch {
  int64_t number = 0;      // ascending; a batch may be sent again after a regrouping
  int64_t generation = 0;  // the job's, when it was written
  bool wants_reply = false;
  std::vector<Command> commands{};
};

struct MessageParts {
  std::string_view header;
  std::string_view payload;
};

// The results refer to `message`. Both throw an Error for one that is malformed outside of its
// "op" commands.
MessageParts split_message(std::string_view message);
CommandBatch read_commands(std::string_view message);

std::string join_message(const Value& header, std::string_view payload);

}  // namespace millrace::remote
