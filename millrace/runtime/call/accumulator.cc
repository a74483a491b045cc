#include "millrace/runtime/call/accumulator.h"

#include <c10/core/StreamGuard.h>

#include <algorithm>
#include <optional>
#include <utility>

#include "millrace/comm/transport/activity.h"
#include "millrace/model/device.h"
#include "millrace/runtime/call/call_trace.h"
#include "millrace/runtime/call/internal/rank_pass.h"

namespace millrace {
namespace {

constexpr uint16_t kAccumulatorLane = 1;
constexpr uint16_t kExchangeLane = 2;

void check_not_exchanged(int64_t exchange) {
  if (exchange != 0) {
    throw Error(ErrorCode::kInvalidArgument, "a sum of gradients has been exchanged already");
  }
}

}  // namespace

struct Accumulator::Sum {
  std::shared_ptr<const CallProgram> program;
  std::map<std::string, at::Device> devices{};  // of the weights
  SummedGradients result{};
  std::exception_ptr failure{};
  int64_t last_addition = 0;
  int64_t exchange = 0;

  void add(StateDict terms, double scale) {
    for (auto& [name, term] : terms) {
      if (const auto found = result.gradients.find(name); found != result.gradients.end()) {
        found->second.add_(term, scale);
      } else {
        result.gradients[name] = scale == 1 ? term : term.mul_(scale);
      }
    }
  }
};

Accumulator::Accumulator(World& world, CoreTurns& turns)
    : runner_(world, &turns, kAccumulatorLane) {}

Accumulator::~Accumulator() {
  await(additions_, additions_.num_started);
  await(exchanges_, exchanges_.num_started);
}

std::shared_ptr<Accumulator::Sum> Accumulator::find(int64_t sum) const {
  const auto found = sums_.find(sum);
  if (found == sums_.end()) {
    throw Error(ErrorCode::kInvalidArgument, "there is no such sum of gradients");
  }
  return found->second;
}

void Accumulator::start(WorkQueue& queue, const std::shared_ptr<Sum>& sum,
                        std::function<void()> work) {
  std::vector<std::function<void()>> earlier;
  {
    const std::lock_guard lock(mutex_);
    ++queue.num_started;
    earlier.swap(finished_);
  }
  const std::vector<at::Device>& gpus = sum->program->gpus();
  const std::optional<c10::Stream> stream =
      gpus.size() == 1 ? std::optional(current_stream_on(gpus.front())) : std::nullopt;
  const auto task = std::make_shared<std::function<void()>>([sum, stream, work = std::move(work)] {
    try {
      const c10::OptionalStreamGuard of_caller(stream);
      work();
    } catch (...) {
      sum->failure = sum->failure ? sum->failure : std::current_exception();
    }
  });
  const auto run = [this, &queue, task] {
    (*task)();
    const std::lock_guard lock(mutex_);
    finished_.push_back(std::exchange(*task, nullptr));
    ++queue.num_done;
    progressed_.notify_all();
  };
  if (gpus.size() <= 1) {
    queue.thread.start(run);
  } else {
    run();
  }
}

void Accumulator::add(int64_t sum, std::shared_ptr<Call> call, std::vector<Tensors> gradients,
                      double scale) {
  const auto [place, is_new] = sums_.try_emplace(sum);
  if (is_new) {
    place->second = std::make_shared<Sum>(call->program);
    for (const auto& [name, tensor] : call->tensors) {
      place->second->devices.emplace(name, tensor.device());
    }
  }
  Sum* own = place->second.get();
  if (own->program != call->program) {
    throw Error(ErrorCode::kInvalidArgument, "a sum of gradients has calls of two programs");
  }
  check_not_exchanged(own->exchange);
  own->last_addition = additions_.num_started + 1;
  {
    const std::lock_guard lock(mutex_);
    std::erase_if(last_reader_,
                  [this](const auto& entry) { return entry.second <= additions_.num_done; });
    for (const auto& [name, tensor] : call->tensors) {
      last_reader_[reinterpret_cast<uintptr_t>(tensor.const_data_ptr())] = own->last_addition;
    }
  }
  auto work = [this, own, call = std::move(call), seeds = std::move(gradients), scale] {
    if (call->last_phase == CallPhase::kForward) {
      call->keeps_gradients = true;
      runner_.run(*call, CallPhase::kBackward, seeds);
      own->result.traces.push_back(last_phase_trace(*call));
    }
    call->ranks.clear();
    own->add(std::exchange(call->kept_gradients, {}), scale);
  };
  start(additions_, place->second, std::move(work));
}

void Accumulator::exchange(int64_t sum) {
  const std::shared_ptr<Sum> found = find(sum);
  check_not_exchanged(found->exchange);
  found->exchange = exchanges_.num_started + 1;
  start(exchanges_, found, [this, own = found.get(), last_addition = found->last_addition] {
    await(additions_, last_addition);
    StateDict& gradients = own->result.gradients;
    gradients = runner_.exchange_gradients(*own->program, std::move(gradients), kExchangeLane);
    for (auto& [name, gradient] : gradients) {
      move_to(gradient, own->devices.at(name));
    }
  });
}

SummedGradients Accumulator::take(int64_t sum) {
  const std::shared_ptr<Sum> own = find(sum);
  sums_.erase(sum);
  await(additions_, own->last_addition);
  await(exchanges_, own->exchange);
  std::vector<std::function<void()>> earlier;
  {
    const std::lock_guard lock(mutex_);
    earlier.swap(finished_);
  }
  if (own->failure) {
    std::rethrow_exception(own->failure);
  }
  return std::move(own->result);
}

// The work's own waits have the world's timeout.
void Accumulator::await(const WorkQueue& queue, int64_t work) {
  const WaitScope waiting(ActivityMonitor::of_this_thread());
  std::unique_lock lock(mutex_);
  progressed_.wait(lock, [&] { return queue.num_done >= work; });
}

void Accumulator::wait(int64_t most_pending) {
  std::unique_lock lock(mutex_);
  const int64_t last_work = additions_.num_started - most_pending;
  lock.unlock();
  await(additions_, last_work);
}

void Accumulator::await_readers(const c10::StorageImpl* storage) {
  if (storage == nullptr) {
    return;
  }
  const auto begin = reinterpret_cast<uintptr_t>(storage->data());
  int64_t last_work = 0;
  std::unique_lock lock(mutex_);
  for (auto reader = last_reader_.lower_bound(begin);
       reader != last_reader_.end() && reader->first < begin + storage->nbytes(); ++reader) {
    last_work = std::max(last_work, reader->second);
  }
  lock.unlock();
  await(additions_, last_work);
}

}  // namespace millrace
