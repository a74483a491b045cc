#include "millrace/tools/verify/recorded_run.h"

#include <ATen/ops/empty.h>

#include <cstring>
#include <deque>
#include <string>

#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace::internal {
namespace {

enum class RecordKind : int32_t { kOptimizerCall, kAfterUpdate, kLastWeights };

// Sent as it is, followed by the bytes of its flat tensors, which have one size and dtype.
struct RecordHeader {
  RecordKind kind = RecordKind::kOptimizerCall;
  int32_t stage = 0;
  int32_t replica = 0;
  int32_t dtype = 0;
  int64_t step = 0;
  double samples = 0;
  int64_t num_tensors = 0;
  int64_t elements = 0;
};

struct SentRecord {
  RecordHeader header;
  Tensors tensors;
};

std::string encode_record(const SentRecord& record) {
  RecordHeader header = record.header;
  header.dtype = static_cast<int32_t>(record.tensors.front().scalar_type());
  header.num_tensors = std::ssize(record.tensors);
  header.elements = record.tensors.front().numel();
  std::string bytes(sizeof(header), '\0');
  std::memcpy(bytes.data(), &header, sizeof(header));
  for (const at::Tensor& tensor : record.tensors) {
    if (tensor.numel() > 0) {
      bytes.append(static_cast<const char*>(tensor.contiguous().data_ptr()), tensor.nbytes());
    }
  }
  return bytes;
}

SentRecord decode_record(const std::string& bytes) {
  SentRecord record;
  std::size_t offset = sizeof(record.header);
  MILLRACE_CHECK(bytes.size() >= offset, "a truncated record");
  std::memcpy(&record.header, bytes.data(), offset);
  for (int64_t i = 0; i < record.header.num_tensors; ++i) {
    at::Tensor tensor =
        at::empty({record.header.elements}, static_cast<at::ScalarType>(record.header.dtype));
    MILLRACE_CHECK(bytes.size() >= offset + tensor.nbytes(), "a truncated record");
    if (tensor.numel() > 0) {
      std::memcpy(tensor.data_ptr(), bytes.data() + offset, tensor.nbytes());
    }
    offset += tensor.nbytes();
    record.tensors.push_back(std::move(tensor));
  }
  return record;
}

}  // namespace

// An all-gather reaches every process. One record per call bounds the memory that this takes.
void RecordedRun::gather(World& world) {
  std::deque<SentRecord> outgoing;
  const auto add = [&](RecordKind kind, const std::pair<int, int>& key, int64_t step,
                       double samples, Tensors tensors) {
    outgoing.push_back({{kind, key.first, key.second, 0, step, samples}, std::move(tensors)});
  };
  if (!world.leads()) {
    for (const auto& [key, own] : std::exchange(calls_, {})) {
      for (const OptimizerCall& call : own) {
        Tensors tensors = {call.mean_gradient, call.before};
        if (keeps_sums_) {
          tensors.push_back(call.gradient_sum);
        }
        add(RecordKind::kOptimizerCall, key, call.step, call.samples, std::move(tensors));
      }
    }
    for (const auto& [key, own] : std::exchange(after_, {})) {
      for (const auto& [step, weights] : own) {
        add(RecordKind::kAfterUpdate, key, step, 0, {weights});
      }
    }
    for (const auto& [key, weights] : std::exchange(last_, {})) {
      add(RecordKind::kLastWeights, key, 0, 0, {weights});
    }
  }
  const auto store = [&](const SentRecord& record) {
    const RecordHeader& header = record.header;
    const Tensors& tensors = record.tensors;
    const std::pair<int, int> key(header.stage, header.replica);
    if (header.kind == RecordKind::kOptimizerCall) {
      calls_[key].push_back({header.step, tensors.at(0), tensors.at(1),
                             keeps_sums_ ? tensors.at(2) : at::Tensor(), header.samples});
    } else if (header.kind == RecordKind::kAfterUpdate) {
      after_[key][header.step] = tensors.at(0);
    } else {
      last_[key] = tensors.at(0);
    }
  };
  for (bool more = true; more;) {
    std::string own;
    if (!outgoing.empty()) {
      own = encode_record(outgoing.front());
      outgoing.pop_front();
    }
    more = false;
    for (const std::string& bytes : all_gather(world, own, kPatienceS)) {
      more = more || !bytes.empty();
      if (world.leads() && !bytes.empty()) {
        store(decode_record(bytes));
      }
    }
  }
}

}  // namespace millrace::internal
