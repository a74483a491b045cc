#include "millrace/runtime/train/batches/shared_epoch.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <memory>
#include <string>
#include <utility>

#include "millrace/base/error_text.h"
#include "millrace/base/file.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/convert/row_balance.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/loop/pausing_stream.h"

namespace millrace {
namespace {

constexpr uint8_t kBatchHeaderMessage = kFirstProcessKind + 1;
constexpr int kLastBatchLane = std::numeric_limits<uint16_t>::max();
constexpr std::size_t kMostShardErrorBytes = 1 << 16;

void check_streamed_batch(const Batch& batch, const Model& model) {
  if (model.layers.empty()) {  // nothing reads the batch
    return;
  }
  if (model.converted != nullptr) {
    model.converted->signature.check(batch);
  } else if (!batch.input.defined() || batch.input.dim() == 0 || batch.samples() == 0) {
    throw Error(ErrorCode::kInvalidArgument, "the stream has a batch without samples");
  } else if (std::ranges::any_of(tensors_of(batch), [&](const at::Tensor& tensor) {
               return tensor.dim() == 0 || tensor.size(0) != batch.samples();
             })) {
    throw Error(ErrorCode::kInvalidArgument,
                "the tensors of a batch differ in their number of samples");
  }
}

class CheckedStream final : public BatchStream {
 public:
  CheckedStream(BatchStream& stream, std::function<void(const StepInput&)> check)
      : stream_(stream), check_(std::move(check)) {}

  void begin(int64_t epoch, int64_t skipped) override { stream_.begin(epoch, skipped); }
  std::optional<StepInput> next() override {
    std::optional<StepInput> input = stream_.next();
    if (input) {
      check_(*input);
    }
    return input;
  }

 private:
  BatchStream& stream_;
  std::function<void(const StepInput&)> check_;
};

std::string step_groups_text(const std::vector<OptimizerSettings>& groups) {
  return encode_overrides({std::nullopt, groups});
}

ShardHeader describe_batch_copy(const Batch& whole) {
  const std::string bytes = tensor_list_bytes(tensors_of(whole));
  return {.structure = fmt::format("{} {}", bytes.size(), crc32_of(bytes.data(), bytes.size()))};
}

}  // namespace

SharedEpoch::SharedEpoch(BatchStream& stream, const ActiveRun& active, Use use, CheckSettings check)
    : stream_(stream),
      shards_(shard_reader_of(stream)),
      active_(active),
      world_(active.world().spans_processes() ? active.processes() : nullptr),
      use_(use),
      check_(std::move(check)),
      checked_(std::make_unique<CheckedStream>(stream,
                                               [this](const StepInput& input) {
                                                 check_streamed_batch(input.batch, model());
                                                 if (check_) {
                                                   check_(input.groups);
                                                 }
                                               })),
      microbatches_(*checked_, active.run().model(), active.run().plan),
      length_(stream.length()) {
  if (world_ == nullptr) {
    return;
  }
  is_local_ = shards_ != nullptr && shards_->is_local();
  const auto all = all_gather(world_, std::pair(is_local_, length_), kPatienceS);
  length_ = all.front().second;
  for (const auto& [is_local, batches] : all) {
    if (is_local != is_local_) {
      throw RecoverableError(Error(ErrorCode::kInvalidArgument,
                                   "some processes have local batches and others global ones; "
                                   "pass the same kind of data in every process"));
    }
    length_ = is_local ? std::max(length_, batches) : length_;
  }
  const int lane = use == Use::kTraining ? kLastBatchLane : kLastBatchLane - 2;
  headers_.emplace(*world_, kBatchHeaderMessage, static_cast<uint16_t>(lane));
  rows_.emplace(*world_, static_cast<uint16_t>(lane - 1));
  shard_headers_.resize(leads() ? all.size() : 0);
}

const Model& SharedEpoch::model() const {
  return use_ == Use::kTraining ? active_.model()
                                : model_for(active_.run().model(), ModelPurpose::kEvaluate);
}

// These decide which rank runs a sample only after it has been sent.
bool SharedEpoch::needs_whole_batches() const {
  const SessionSetup& setup = active_.session().ranks().setup();
  return use_ == Use::kTraining && (setup.on_demand || setup.balances_samples);
}

// Collective. Agreeing on every step would make an asynchronous rule wait for its slowest replica.
bool SharedEpoch::reads_by_index(int64_t epoch) {
  const bool gains =
      shards_ != nullptr &&
      (use_ == Use::kEvaluation || (!is_asynchronous() && !needs_whole_batches() &&
                                    model().converted->signature.has_additive_statistics()));
  const std::string digest = gains ? shards_->digest(epoch) : std::string();
  return all_equal(world_, digest, kPatienceS) && !digest.empty();
}

// Collective, once process 0's stream has begun.
void SharedEpoch::begin_copies(int64_t epoch, int64_t skipped) {
  const std::string state =
      broadcast(world_, leads() ? stream_.state(epoch, skipped) : std::string(), kPatienceS);
  if (!leads()) {
    stream_.restore(state);
    stream_.begin(epoch, skipped);
  }
  shards_->copies.is_active = true;
}

void SharedEpoch::begin(int64_t epoch, int64_t skipped) {
  if (shards_ != nullptr) {
    shards_->epoch_state.reset();
    shards_->copies.is_active = false;
    shards_->copies.next.reset();
  }
  if (world_ == nullptr || !(is_local_ || reads_by_index(epoch))) {
    if (leads()) {
      attempt([&] { stream_.begin(epoch, skipped); });
    }
    if (world_ != nullptr && shards_ != nullptr && use_ == Use::kTraining && !is_asynchronous()) {
      begin_copies(epoch, skipped);
    } else if (world_ != nullptr && shards_ != nullptr && leads()) {
      shards_->report_reading_alone(false);
    }
    return;
  }
  shards_->epoch_state.emplace();
  if (!leads()) {
    shards_->follow(epoch, skipped, headers_->receive().bytes);
    return;
  }
  std::vector<std::string> starts = shards_->lead(epoch, skipped, world_->num_processes());
  starts.resize(shard_headers_.size());  // there are none after a failure
  for (std::size_t process = 1; process < starts.size(); ++process) {
    headers_->send(static_cast<int>(process), starts[process]);
  }
}

void SharedEpoch::attempt(const std::function<void()>& work) {
  try {
    if (!failure_) {
      work();
    }
  } catch (...) {
    failure_ = std::current_exception();
  }
}

std::optional<StepInput> SharedEpoch::read_whole() {
  return use_ == Use::kTraining ? checked_->next() : microbatches_.next();
}

// In process 0, where there are no shards.
StepHeader SharedEpoch::describe_whole() {
  std::optional<StepInput> input = read_whole();
  if (!input) {
    return {};
  }
  own_ = std::move(input->batch);
  StepHeader header{.needs_whole = needs_whole_batches(),
                    .groups = step_groups_text(input->groups)};
  header.append_shard(own_.samples());
  if (use_ == Use::kTraining && model().converted != nullptr) {
    const Session& session = active_.session();
    header.balanced =
        balanced_sizes(model(), own_, session.balances_rows() ? session.num_parts() : 1);
    if (!header.needs_whole) {
      header.statistics = tensor_list_bytes(model().converted->signature.statistics_of(own_));
    }
  }
  return header;
}

ShardHeader SharedEpoch::read_shard() {
  try {
    const std::optional<BatchShard> shard = shards_->peek();
    if (!shard) {
      return {.failure = std::string()};
    }
    own_ = shard->batch.value_or(Batch());
    const bool has_graphs =
        use_ == Use::kTraining || active_.run().model().converted->evaluation != nullptr;
    return describe_shard(*shard, has_graphs ? &model() : nullptr);
  } catch (...) {
    return {.failure = to_text(error_of(std::current_exception()), kMostShardErrorBytes)};
  }
}

// Outside process 0.
ShardHeader SharedEpoch::read_copy() {
  std::optional<StepInput>& copy = shards_->copies.next;
  if (!copy) {
    copy = stream_.next();
  }
  return copy ? describe_batch_copy(copy->batch) : ShardHeader();
}

// In process 0. If all have its batch, the header asks for no rows and has no statistics.
void SharedEpoch::compare_copies() {
  const std::string expected = describe_batch_copy(own_).structure;
  for (std::size_t process = 1; process < shard_headers_.size(); ++process) {
    if (const std::string& found = shard_headers_[process].structure; found != expected) {
      shards_->report_reading_alone(!found.empty());
      return;
    }
  }
  decided_.needs_whole = false;
  decided_.statistics.reset();
}

// In process 0, once every process has described its shard.
StepHeader SharedEpoch::decide() {
  for (const ShardHeader& shard : shard_headers_) {
    if (shard.failure && shard.failure->empty()) {
      return {};
    }
    if (shard.failure) {
      throw error_from_text(*shard.failure);
    }
  }
  StepHeader header = use_ == Use::kEvaluation
                          ? accept_shards(shard_headers_)
                          : combine_shards(shard_headers_, model(), active_.session().num_parts(),
                                           needs_whole_batches());
  std::set<int>& converted = shards_->epoch_state->converted;
  if (!header.shards.empty()) {
    converted.clear();
  }
  if (header.rejected && !converted.insert(header.rejected->process).second) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("no conversion of the model takes both the batch of process {} and "
                            "those of the others; give the batches of a step the same structure, "
                            "values other than tensors, and shapes",
                            header.rejected->process));
  }
  if (use_ == Use::kTraining && !header.shards.empty()) {
    const std::optional<std::vector<OptimizerSettings>> groups = shards_->take();
    if (!groups) {
      return {};
    }
    check_(*groups);
    header.groups = step_groups_text(*groups);
  }
  return header;
}

std::optional<StepHeader> SharedEpoch::lead(double timeout_s) {
  if (num_headers_ == 0) {
    if (is_sharded()) {
      shard_headers_.front() = read_shard();
    } else {
      attempt([this] { decided_ = describe_whole(); });
    }
    num_headers_ = 1;
  }
  for (; all_read() && num_headers_ < world_->num_processes(); ++num_headers_) {
    const std::optional<BatchChannel::Received> message = headers_->poll(timeout_s);
    if (!message) {
      return std::nullopt;
    }
    shard_headers_.at(static_cast<std::size_t>(message->process)) =
        shard_header_from(message->bytes);
  }
  if (is_sharded()) {
    attempt([this] { decided_ = decide(); });
  } else if (is_copied() && !decided_.shards.empty()) {
    compare_copies();
  }
  StepHeader header = std::exchange(decided_, StepHeader());
  const std::string bytes = header_bytes(header);
  for (int process = 1; process < world_->num_processes(); ++process) {
    headers_->send(process, bytes);
  }
  return header;
}

std::optional<StepHeader> SharedEpoch::follow(double timeout_s) {
  if (all_read() && num_headers_ == 0) {
    headers_->send(0, header_bytes(is_sharded() ? read_shard() : read_copy()));
    num_headers_ = 1;
  }
  const std::optional<BatchChannel::Received> message = headers_->poll(timeout_s);
  if (!message) {
    return std::nullopt;
  }
  return step_header_from(message->bytes);
}

void SharedEpoch::add_steps(const StepHeader& header) {
  if (is_copied()) {
    const std::optional<StepInput> copy = std::exchange(shards_->copies.next, std::nullopt);
    if (!header.needs_whole && !header.statistics) {
      agreed_.push_back(*whole_step(
          StepInput{copy ? copy->batch : own_, decode_overrides(header.groups).groups}));
      return;
    }
    shards_->copies.is_active = false;
  }
  if (use_ == Use::kTraining) {
    if (is_sharded() && !leads()) {
      shards_->take();
    }
    agreed_.push_back(
        {rows_->add_step(header, own_, model()), decode_overrides(header.groups).groups});
    return;
  }
  int64_t process = 0;
  for (const int64_t samples : header.samples_by_process()) {
    if (samples > 0) {
      if (is_sharded() && process == world_->process()) {
        shards_->take();
      }
      const StepHeader single{.shards = {EqualShards{process, 0}, EqualShards{1, samples}}};
      agreed_.push_back({rows_->add_step(single, own_, model())});
    }
    ++process;
  }
}

bool SharedEpoch::ready(double timeout_s) {
  if (world_ == nullptr || ended_ || !agreed_.empty()) {
    return true;
  }
  const std::optional<StepHeader> header = leads() ? lead(timeout_s) : follow(timeout_s);
  if (!header) {
    return false;
  }
  if (!header->shards.empty()) {
    add_steps(*header);
  }
  if (is_sharded()) {
    shards_->epoch_state->rejected = header->rejected;
  }
  ended_ = header->ends_epoch();
  own_ = Batch();
  num_headers_ = 0;
  return true;
}

std::optional<SourcedStep> SharedEpoch::next() {
  std::optional<SourcedStep> step;
  if (world_ == nullptr) {
    attempt([&] { step = whole_step(read_whole()); });
  } else if (!ready(kPatienceS)) {
    throw Error(ErrorCode::kTimeout, "another process has not read its batch for a day");
  } else if (!agreed_.empty()) {
    step = std::move(agreed_.front());
    agreed_.pop_front();
  }
  return step;
}

void SharedEpoch::finish() {
  if (world_ != nullptr) {
    headers_->drain();
    rows_->drain();
  }
}

void SharedEpoch::read(const std::function<void()>& use_steps) {
  try {
    use_steps();
  } catch (const RecoverableError&) {
    finish();
    throw;
  }
  finish();
  in_process_0(active_.world(), [this] {
    if (failure_) {
      std::rethrow_exception(failure_);
    }
  });
}

}  // namespace millrace
