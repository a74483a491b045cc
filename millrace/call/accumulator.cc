#include "millrace/call/accumulator.h"

#include <c10/core/StreamGuard.h>

#include <algorithm>
#include <optional>
#include <utility>

#include "millrace/call/call_trace.h"
#include "millrace/call/internal/rank_pass.h"
#include "millrace/model/device.h"
#include "millrace/transport/activity.h"

namespace millrace {
namespace {

constexpr uint16_t kAccumulatorLane = 1;

}  // namespace

struct Accumulator::Sum {
  std::shared_ptr<const CallProgram> program;
  std::map<std::string, at::Device> devices{};  // of the weights
  SummedGradients result{};
  std::exception_ptr failure{};
  int64_t last_work = 0;  // counted from 1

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

std::shared_ptr<Accumulator::Sum> Accumulator::find(int64_t sum) const {
  const auto found = sums_.find(sum);
  if (found == sums_.end()) {
    throw Error(ErrorCode::kInvalidArgument, "there is no such sum of gradients");
  }
  return found->second;
}

void Accumulator::start(const std::shared_ptr<Sum>& sum, const StateDict& read,
                        std::function<void()> work) {
  std::vector<std::function<void()>> earlier;
  {
    const std::lock_guard lock(mutex_);
    sum->last_work = ++num_started_;
    earlier.swap(finished_);
    std::erase_if(last_reader_, [this](const auto& entry) { return entry.second <= num_done_; });
    for (const auto& [name, tensor] : read) {
      last_reader_[reinterpret_cast<uintptr_t>(tensor.const_data_ptr())] = num_started_;
    }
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
  const auto run = [this, task] {
    (*task)();
    const std::lock_guard lock(mutex_);
    finished_.push_back(std::exchange(*task, nullptr));
    ++num_done_;
    progressed_.notify_all();
  };
  if (gpus.size() <= 1) {
    thread_.start(run);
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
  const StateDict& read = call->tensors;
  start(place->second, read,
        [this, own, call = std::move(call), seeds = std::move(gradients), scale] {
          if (call->last_phase == CallPhase::kForward) {
            call->keeps_gradients = true;
            runner_.run(*call, CallPhase::kBackward, seeds);
            own->result.traces.push_back(last_phase_trace(*call));
          }
          call->ranks.clear();
          own->add(std::exchange(call->kept_gradients, {}), scale);
        });
}

void Accumulator::exchange(int64_t sum) {
  const std::shared_ptr<Sum> found = find(sum);
  start(found, {}, [this, own = found.get()] {
    StateDict& gradients = own->result.gradients;
    gradients = runner_.exchange_gradients(*own->program, std::move(gradients));
    for (auto& [name, gradient] : gradients) {
      move_to(gradient, own->devices.at(name));
    }
  });
}

SummedGradients Accumulator::take(int64_t sum) {
  const std::shared_ptr<Sum> own = find(sum);
  sums_.erase(sum);
  std::vector<std::function<void()>> earlier;
  {
    const WaitScope waiting(ActivityMonitor::of_this_thread());
    std::unique_lock lock(mutex_);
    progressed_.wait(lock, [&] { return num_done_ >= own->last_work; });
    earlier.swap(finished_);
  }
  if (own->failure) {
    std::rethrow_exception(own->failure);
  }
  return std::move(own->result);
}

// The work's own waits have the world's timeout.
void Accumulator::wait(int64_t most_pending) {
  const WaitScope waiting(ActivityMonitor::of_this_thread());
  std::unique_lock lock(mutex_);
  progressed_.wait(lock, [&] { return num_started_ - num_done_ <= most_pending; });
}

void Accumulator::await_readers(const c10::StorageImpl* storage) {
  if (storage == nullptr) {
    return;
  }
  const auto begin = reinterpret_cast<uintptr_t>(storage->data());
  const WaitScope waiting(ActivityMonitor::of_this_thread());
  std::unique_lock lock(mutex_);
  int64_t last_work = 0;
  for (auto reader = last_reader_.lower_bound(begin);
       reader != last_reader_.end() && reader->first < begin + storage->nbytes(); ++reader) {
    last_work = std::max(last_work, reader->second);
  }
  progressed_.wait(lock, [&] { return num_done_ >= last_work; });
}

}  // namespace millrace
