#include "millrace/methods/gnn/torch/runtime/shard_service.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <chrono>
#include <cstring>
#include <filesystem>
#include <tuple>

#include "millrace/base/host_name.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

constexpr uint8_t kGraphShardMessage = kFirstProcessKind + 20;
constexpr double kShardPollS = 0.05;

using ShardQueryFields = std::tuple<gnn::ShardQuery::Kind, gnn::NeighbourDraw,
                                    std::vector<gnn::Node>, std::vector<float>>;
using ShardReplyFields =
    std::tuple<std::vector<int32_t>, std::vector<gnn::Node>, std::vector<float>>;

// A world may have several sessions, and one that ends may leave queries of its prefetching behind.
// So each service has its own number and lane.
int32_t next_shard_service(World& world) {
  static std::atomic<int32_t> count = 0;
  return broadcast(world, count.fetch_add(1), kPatienceS);
}

// Above the lanes of exchange rules, and below those of batches.
uint16_t shard_service_lane(int32_t number) {
  return static_cast<uint16_t>(0x8000 + number % 0x4000);
}

template <typename Fields>
Fields fields_of_shard_message(const at::Tensor& message) {
  return value_bytes::decode<Fields>(
      std::string_view(static_cast<const char*>(message.const_data_ptr()), message.nbytes()));
}

}  // namespace

ShardService::ShardService(World& world, std::shared_ptr<gnn::GraphShard> shard, double timeout_s)
    : world_(world),
      process_(world.process()),
      shard_(std::move(shard)),
      timeout_s_(timeout_s),
      number_(next_shard_service(world)),
      receiver_(
          world.communicator(world.local_ranks().front())->on_lane(shard_service_lane(number_))),
      sender_(receiver_->on_lane(shard_service_lane(number_))),
      server_([this] { serve(); }) {}

gnn::ShardReplies ShardService::ask(const gnn::ShardQueries& queries) {
  const int64_t call = num_calls_++;
  for (const auto& [process, query] : queries) {
    if (process != process_) {
      send(process, Message::kQuery, call,
           value_bytes::encode(ShardQueryFields(query.kind, query.draw, query.nodes, query.rows)));
    }
  }
  gnn::ShardReplies replies;
  if (const auto own = queries.find(process_); own != queries.end()) {
    replies[process_] = shard_->answer(own->second);
  }
  for (const auto& entry : queries) {
    if (entry.first != process_) {
      gnn::ShardReply& reply = replies[entry.first];
      std::tie(reply.counts, reply.neighbours, reply.rows) =
          fields_of_shard_message<ShardReplyFields>(await_reply(entry.first, call));
    }
  }
  return replies;
}

void ShardService::stop() {
  stopped_ = true;
  if (server_.joinable()) {
    server_.join();
  }
  fail(Error(ErrorCode::kPeerLost, "the graph store has been closed"));
  receiver_.reset();
  sender_.reset();  // nobody sends after a failure
}

void ShardService::send(int process, Message message, int64_t call, const std::string& bytes) {
  at::Tensor payload = at::empty({std::ssize(bytes)}, at::kByte);
  std::memcpy(payload.data_ptr(), bytes.data(), bytes.size());
  const MessageTag tag{.kind = kGraphShardMessage,
                       .stage = number_,
                       .microbatch = call,
                       .tensor = static_cast<int32_t>(message),
                       .lane = shard_service_lane(number_)};
  const std::lock_guard lock(mutex_);
  if (failure_) {
    throw Error(*failure_);
  }
  bytes_sent_ += std::ssize(bytes);
  sender_->send(first_rank_of(world_, process), tag, std::move(payload));
}

// Counts its waits and not the clock, so that a pause of this process is no timeout.
at::Tensor ShardService::await_reply(int process, int64_t call) {
  const std::pair<int, int64_t> key(process, call);
  const auto has_ended = [&] { return failure_.has_value() || replies_.contains(key); };
  std::unique_lock lock(mutex_);
  for (int64_t waits = 1;
       !changed_.wait_for(lock, std::chrono::duration<double>(kShardPollS), has_ended); ++waits) {
    if (static_cast<double>(waits) * kShardPollS >= timeout_s_) {
      throw Error(
          ErrorCode::kTimeout,
          fmt::format("process {} has waited {:g} s for the graph store of process {}; on a "
                      "slow network, raise parallel.timeout_s",
                      process_, timeout_s_, process));
    }
  }
  if (failure_) {
    throw Error(*failure_);
  }
  return std::move(replies_.extract(key).mapped());
}

void ShardService::serve() {
  const auto give_up = [this](const Error& cause) {
    if (!world_.first_cause()) {
      world_.abort(cause);
    }
    fail(cause);
  };
  try {
    while (!stopped_) {
      Arrived arrived;
      if (receiver_->receive_any(shard_service_lane(number_), kShardPollS, arrived, nullptr) &&
          arrived.tag.stage == number_) {
        take(arrived);
      }
    }
  } catch (const Error& error) {
    give_up(error);
  } catch (const std::exception& error) {
    give_up(Error(ErrorCode::kInternal,
                  fmt::format("the graph store of process {} failed: {}", process_, error.what())));
  }
}

void ShardService::take(const Arrived& arrived) {
  const int process = world_.process_of(arrived.from);
  const int64_t call = arrived.tag.microbatch;
  if (arrived.tag.tensor == static_cast<int32_t>(Message::kReply)) {
    const std::lock_guard lock(mutex_);
    replies_.emplace(std::pair(process, call), arrived.tensor);
    changed_.notify_all();
    return;
  }
  gnn::ShardQuery query;
  std::tie(query.kind, query.draw, query.nodes, query.rows) =
      fields_of_shard_message<ShardQueryFields>(arrived.tensor);
  gnn::ShardReply reply = shard_->answer(query);
  const ShardReplyFields fields(std::move(reply.counts), std::move(reply.neighbours),
                                std::move(reply.rows));
  send(process, Message::kReply, call, value_bytes::encode(fields));
}

void ShardService::fail(const Error& cause) {
  const std::lock_guard lock(mutex_);
  if (!failure_) {
    failure_.emplace(cause);
  }
  changed_.notify_all();
}

std::vector<int> processes_of_own_host(World& world) {
  std::error_code ignored;  // without /proc, the name alone decides
  const std::string own =
      fmt::format("{} {}", own_host_name(),
                  std::filesystem::read_symlink("/proc/self/ns/net", ignored).string());
  const std::vector<std::string> hosts = all_gather(world, own, kPatienceS);
  std::vector<int> processes;
  for (std::size_t process = 0; process < hosts.size(); ++process) {
    if (hosts[process] == own) {
      processes.push_back(static_cast<int>(process));
    }
  }
  return processes;
}

}  // namespace millrace
