#include "millrace/runtime/train/batches/step_header.h"

#include <fmt/format.h>

#include <algorithm>
#include <string_view>
#include <tuple>

#include "millrace/base/file.h"
#include "millrace/comm/value_bytes.h"
#include "millrace/model/convert/converted.h"
#include "millrace/runtime/train/batches/batch_channel.h"
#include "millrace/runtime/worker/feed.h"

namespace millrace {
namespace {

auto header_fields(ShardHeader& header) {
  return std::tie(header.samples, header.structure, header.symbols, header.shared_inputs,
                  header.statistics, header.failure);
}

auto header_fields(StepHeader& header) {
  return std::tie(header.shards, header.can_join, header.needs_whole, header.statistics,
                  header.balanced, header.groups, header.rejected);
}

template <typename Header>
Header decode_batch_header(std::string_view bytes) {
  Header header;
  auto fields = header_fields(header);
  value_bytes::take_value(bytes, fields);
  value_bytes::check_framing(bytes.empty());
  return header;
}

Error unequal_shards(const std::string& why) {
  return {ErrorCode::kInvalidArgument,
          fmt::format("the processes' batches of one step differ in shape, or in an input without "
                      "samples, and {}; pad them to one shape, or pass global batches",
                      why)};
}

// Process 0's structure is that of the workers' graphs.
bool fits_graphs(const ShardHeader& shard, const ShardHeader& of_process_0) {
  return !shard.symbols.empty() && shard.structure == of_process_0.structure;
}

// In process order and in float64, rounded once.
std::string summed_statistics(const std::vector<const ShardHeader*>& shards) {
  const Tensors first = tensor_list_from(shards.front()->statistics);
  Tensors sums = first;
  for (std::size_t s = 1; s < shards.size(); ++s) {
    const Tensors terms = tensor_list_from(shards[s]->statistics);
    for (std::size_t i = 0; i < sums.size(); ++i) {
      if (!terms.at(i).sizes().equals(sums[i].sizes())) {
        throw unequal_shards("the model sums over the batch at each position");
      }
      sums[i] = sums[i].add(terms[i].is_floating_point() ? terms[i].to(at::kDouble) : terms[i]);
    }
  }
  for (std::size_t i = 0; i < sums.size(); ++i) {
    sums[i] = sums[i].to(first[i].scalar_type());
  }
  return tensor_list_bytes(sums);
}

}  // namespace

void StepHeader::append_shard(int64_t samples) {
  if (shards.empty() || shards.back().samples != samples) {
    shards.push_back({0, samples});
  }
  ++shards.back().processes;
}

std::vector<int64_t> StepHeader::samples_by_process() const {
  std::vector<int64_t> samples;
  for (const EqualShards& equal : shards) {
    samples.resize(samples.size() + static_cast<std::size_t>(equal.processes), equal.samples);
  }
  return samples;
}

std::string header_bytes(ShardHeader header) { return value_bytes::encode(header_fields(header)); }
std::string header_bytes(StepHeader header) { return value_bytes::encode(header_fields(header)); }

ShardHeader shard_header_from(const std::string& bytes) {
  return decode_batch_header<ShardHeader>(bytes);
}

StepHeader step_header_from(const std::string& bytes) {
  return decode_batch_header<StepHeader>(bytes);
}

ShardHeader describe_shard(const BatchShard& shard, const Model* model) {
  ShardHeader header{.samples = shard.samples, .structure = shard.structure};
  if (!shard.batch || model == nullptr) {
    return header;
  }
  const BatchSignature& signature = model->converted->signature;
  const bool trains = model->converted->purpose == ModelPurpose::kTrain;
  try {
    if (!trains) {
      signature.check(*shard.batch);
    }
    header.symbols = signature.symbols_of_rows(*shard.batch);
  } catch (const Error&) {
    return header;  // converting for it tells what is wrong
  }
  header.samples = shard.batch->samples();
  const Tensors inputs = tensors_of(*shard.batch);
  for (std::size_t i = 0; i < inputs.size(); ++i) {
    if (!signature.has_samples(i) && inputs[i].numel() > 0) {
      const at::Tensor dense = inputs[i].cpu().contiguous();
      header.shared_inputs = crc32_of(dense.const_data_ptr(), dense.nbytes(), header.shared_inputs);
    }
  }
  if (trains && signature.has_additive_statistics()) {
    header.statistics = tensor_list_bytes(signature.statistics_of(*shard.batch));
  }
  return header;
}

StepHeader combine_shards(const std::vector<ShardHeader>& shards, const Model& model, int64_t parts,
                          bool needs_whole) {
  const BatchSignature& signature = model.converted->signature;
  StepHeader step{.needs_whole = needs_whole || !signature.has_additive_statistics()};
  std::vector<const ShardHeader*> filled;
  int64_t samples = 0;
  for (const ShardHeader& shard : shards) {
    step.append_shard(shard.samples);
    samples += shard.samples;
    if (shard.samples > 0) {
      filled.push_back(&shard);
    }
  }
  if (filled.empty()) {
    return {};
  }
  for (const ShardHeader* shard : filled) {
    if (!fits_graphs(*shard, shards.front()) || !signature.accepts(shard->symbols, samples)) {
      return {.rejected = RejectedShard{static_cast<int>(shard - shards.data()), samples}};
    }
    step.can_join = step.can_join && shard->symbols == filled.front()->symbols &&
                    shard->shared_inputs == filled.front()->shared_inputs;
  }
  if (!step.can_join) {
    if (step.needs_whole) {
      throw unequal_shards(needs_whole ? "load balancing needs the whole batch"
                                       : "the model reduces its inputs over the whole batch");
    }
    sizes_within_shards(model, step.samples_by_process(), parts);  // may throw
  }
  if (!step.needs_whole) {
    step.statistics = summed_statistics(filled);
  }
  return step;
}

StepHeader accept_shards(const std::vector<ShardHeader>& shards) {
  StepHeader round;
  bool has_batch = false;
  for (std::size_t process = 0; process < shards.size(); ++process) {
    const ShardHeader& shard = shards[process];
    const bool fits = fits_graphs(shard, shards.front());
    round.append_shard(fits ? shard.samples : 0);
    has_batch = has_batch || fits;
    if (!fits && shard.samples > 0 && !round.rejected) {
      round.rejected = RejectedShard{static_cast<int>(process), shard.samples};
    }
  }
  if (!has_batch) {
    round.shards.clear();
  }
  return round;
}

std::vector<int64_t> sizes_within_shards(const Model& model, std::vector<int64_t> shards,
                                         int64_t parts) {
  std::erase(shards, 0);
  if (std::ssize(shards) > parts) {
    throw unequal_shards(fmt::format("so they need {} microbatches per step, not the plan's {}",
                                     shards.size(), parts))
        .at_key("parallel.microbatches");
  }
  const std::vector<int64_t> counts = split_evenly(parts, std::ssize(shards));
  std::vector<int64_t> sizes;
  for (std::size_t s = 0; s < shards.size(); ++s) {
    for (const int64_t size : microbatch_sizes(model, shards[s], counts[s])) {
      sizes.push_back(size);
    }
  }
  std::erase(sizes, 0);
  sizes.resize(static_cast<std::size_t>(parts));
  return sizes;
}

}  // namespace millrace
