#include "millrace/runtime/train/batches/row_exchange.h"

#include <ATen/ops/cat.h>

#include <algorithm>
#include <exception>
#include <numeric>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/convert/converted.h"
#include "millrace/model/device/copies.h"
#include "millrace/runtime/worker/feed/queued_batch.h"

namespace millrace {
namespace {

// Such kinds may take process 0's control connections, so it needs no threads for each receiver.
constexpr uint8_t kBatchRowsMessage = kFirstProcessKind + 3;

bool input_has_rows(const Model& model, std::size_t input) {
  return model.converted == nullptr || model.converted->signature.has_samples(input);
}

// Received rows are on the host, and this process's own may be on a device.
at::Tensor join_row_pieces(Tensors pieces) {
  const auto away = std::ranges::find_if_not(pieces, &at::Tensor::is_cpu);
  const at::Device device = away == pieces.end() ? at::Device(at::kCPU) : away->device();
  for (at::Tensor& piece : pieces) {
    move_to(piece, device);
  }
  return at::cat(pieces);
}

}  // namespace

class RowExchange::SpreadBatch final : public StepBatch {
 public:
  SpreadBatch(RowExchange& exchange, const StepHeader& header, const Batch& own, const Model& model)
      : exchange_(exchange), step_(exchange.num_steps_++), header_(header) {
    std::vector<int64_t> shards = header.samples_by_process();
    shards.resize(static_cast<std::size_t>(exchange.world_.num_processes()));
    bounds_.resize(shards.size() + 1);
    std::partial_sum(shards.begin(), shards.end(), bounds_.begin() + 1);
    if (shards[process_] > 0) {
      own_.emplace(own);
      for (std::size_t i = 0, count = tensors_of(own).size(); i < count; ++i) {
        has_rows_.push_back(input_has_rows(model, i));
      }
    }
    if (header.statistics) {
      statistics_ = tensor_list_from(*header.statistics);
    }
  }
  ~SpreadBatch() override { exchange_.forget_through(step_); }
  SpreadBatch(const SpreadBatch&) = delete;
  SpreadBatch& operator=(const SpreadBatch&) = delete;

  int64_t samples() const override { return bounds_.back(); }

  std::vector<int64_t> part_sizes(const Model& model, int64_t parts,
                                  bool balances_rows) const override {
    if (!header_.can_join) {
      return sizes_within_shards(model, header_.samples_by_process(), parts);
    }
    // The plan may have changed since the batch was read.
    return balances_rows && std::ssize(header_.balanced) == parts ? header_.balanced
                                                                  : std::vector<int64_t>();
  }

  void send_rows(const std::vector<int64_t>& sizes, const MicrobatchRanks& ranks) override {
    if (!own_) {
      return;
    }
    if (header_.needs_whole) {
      std::vector<int> all(static_cast<std::size_t>(exchange_.world_.num_ranks()));
      std::iota(all.begin(), all.end(), 0);
      send_once(overlap(process_, 0, samples()), all);
      return;
    }
    int64_t first = 0;
    for (std::size_t part = 0; part < sizes.size(); first += sizes[part++]) {
      if (const RowsKey key = overlap(process_, first, sizes[part]); std::get<2>(key) > 0) {
        send_once(key, ranks(static_cast<int64_t>(part)));
      }
    }
  }

  Batch microbatch(const Model& model, int64_t first, int64_t count) const override {
    if (header_.needs_whole) {
      return microbatch_of(model, joined_rows(model, 0, samples()), first, count);
    }
    const Batch rows = joined_rows(model, first, count);
    return header_.statistics
               ? model.converted->signature.microbatch_of_rows(rows, statistics_, samples())
               : microbatch_of(model, rows, 0, count);
  }

 private:
  // The part of a range that a process has read. Its number of rows may be negative.
  RowsKey overlap(std::size_t process, int64_t first, int64_t count) const {
    const int64_t begin = std::max(first, bounds_[process]);
    return {step_, begin, std::min(first + count, bounds_[process + 1]) - begin};
  }

  Tensors own_rows(const RowsKey& key) const {
    Tensors rows = tensors_of(own_->acquire());
    for (std::size_t i = 0; i < rows.size(); ++i) {
      if (has_rows_[i]) {
        rows[i] = rows[i].narrow(0, std::get<1>(key) - bounds_[process_], std::get<2>(key));
      }
    }
    return rows;
  }

  // Every segment routes the steps that were read ahead again, mostly to the same ranks.
  void send_once(const RowsKey& key, const std::vector<int>& ranks) {
    std::string bytes;
    for (const int rank : ranks) {
      const int process = exchange_.world_.process_of(rank);
      if (process != exchange_.world_.process() && sent_.emplace(process, key).second) {
        if (bytes.empty()) {
          bytes = tensor_list_bytes(own_rows(key));
        }
        exchange_.send(process, key, bytes);
      }
    }
  }

  Batch joined_rows(const Model& model, int64_t first, int64_t count) const {
    std::vector<Tensors> pieces;
    for (std::size_t process = 0; process + 1 < bounds_.size(); ++process) {
      if (const RowsKey key = overlap(process, first, count); std::get<2>(key) > 0) {
        pieces.push_back(process == process_ ? own_rows(key) : exchange_.receive(key));
      }
    }
    Tensors joined = pieces.at(0);
    for (std::size_t i = 0; pieces.size() > 1 && i < joined.size(); ++i) {
      if (input_has_rows(model, i)) {
        Tensors column;
        for (const Tensors& piece : pieces) {
          column.push_back(piece.at(i));
        }
        joined[i] = join_row_pieces(std::move(column));
      }
    }
    return batch_of(std::move(joined));
  }

  RowExchange& exchange_;
  const std::size_t process_ = static_cast<std::size_t>(exchange_.world_.process());
  const int64_t step_;
  const StepHeader header_;
  std::vector<int64_t> bounds_;  // process p has read the rows from element p to element p + 1
  std::optional<QueuedBatch> own_;
  std::vector<bool> has_rows_;  // of each of its tensors
  Tensors statistics_;
  std::set<std::pair<int, RowsKey>> sent_;  // with the receiving process
};

RowExchange::RowExchange(World& world, uint16_t lane)
    : world_(world), channel_(world, kBatchRowsMessage, lane) {}

std::shared_ptr<StepBatch> RowExchange::add_step(const StepHeader& header, const Batch& own,
                                                 const Model& model) {
  return std::make_shared<SpreadBatch>(*this, header, own, model);
}

// The tag has no fields for rows, so those for stages carry them.
void RowExchange::send(int process, const RowsKey& key, const std::string& bytes) {
  const auto [step, first, count] = key;
  channel_.send(process, bytes,
                {.stage = static_cast<int32_t>(first),
                 .microbatch = step,
                 .to_stage = static_cast<int32_t>(count)});
}

Tensors RowExchange::receive(const RowsKey& key) {
  std::unique_lock lock(mutex_);
  while (!arrived_.contains(key)) {
    if (std::exchange(is_receiving_, true)) {
      received_.wait(lock);  // the receiving thread has the deadline
      continue;
    }
    lock.unlock();
    MessageTag tag;
    Tensors rows;
    std::exception_ptr failure;
    try {
      const BatchChannel::Received message = channel_.receive();
      tag = message.tag;
      rows = tensor_list_from(message.bytes);
    } catch (...) {
      failure = std::current_exception();
    }
    lock.lock();
    is_receiving_ = false;
    received_.notify_all();
    if (failure) {
      std::rethrow_exception(failure);
    }
    arrived_[RowsKey(tag.microbatch, tag.stage, tag.to_stage)] = std::move(rows);
  }
  return arrived_.at(key);
}

void RowExchange::forget_through(int64_t step) {
  const std::lock_guard lock(mutex_);
  arrived_.erase(arrived_.begin(), arrived_.lower_bound(RowsKey(step + 1, 0, 0)));
}

}  // namespace millrace
