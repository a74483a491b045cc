// Fills the workers' weight caches in the background, while the script converts its model or
// trains. Nothing depends on it: a weight that has not arrived, or has changed since, is sent when
// it is needed, because a worker checks each file that it opens.
//
// The script offers a worker one weight at a time, and waits for an answer to each message. So
// other traffic waits for at most one chunk.
#pragma once

#include <ATen/core/Tensor.h>

#include <atomic>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "millrace/comm/communicator.h"
#include "millrace/hosts/remote/weight_cache.h"

namespace millrace::remote {

struct PrefetchOrder {
  int rank = 0;  // the worker's first
  int64_t chunk_bytes = 1;
  std::vector<at::Tensor> weights{};  // contiguous bytes on the host
};

// The script's end. It stops silently if the world fails.
class PrefetchSender {
 public:
  // `number` tells its messages from those of the job's earlier senders.
  PrefetchSender(std::unique_ptr<Communicator> communicator, std::vector<PrefetchOrder> orders,
                 int32_t number);

  bool is_done() const { return is_done_; }
  // Nothing is sent while the result lives.
  std::unique_lock<std::mutex> pause() { return std::unique_lock(mutex_); }
  // Stops, and returns the checksums of the weights that it has sent.
  std::vector<std::string> stop();

 private:
  struct Progress {
    PrefetchOrder order;
    std::size_t next = 0;  // of the weights
    int64_t offset = 0;
  };

  void run(const std::stop_token& stop);
  const std::string& checksum(const at::Tensor& weight);
  bool offer_next(Progress& worker);
  bool follow_answer(Progress& worker, bool wants_more);

  const std::unique_ptr<Communicator> communicator_;
  const int32_t number_;
  std::map<int, Progress> workers_;  // by rank
  std::map<std::pair<const void*, int64_t>, std::string> checksums_;
  std::vector<std::string> sent_;
  std::mutex mutex_;
  std::atomic<bool> is_done_ = false;
  std::jthread thread_;
};

// A worker's end. It serves until the world fails, or `stop` is requested.
void receive_prefetched(Communicator& communicator, WeightCache& cache,
                        const std::stop_token& stop);

}  // namespace millrace::remote
