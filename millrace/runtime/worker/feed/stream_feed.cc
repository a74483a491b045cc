#include "millrace/runtime/worker/feed/stream_feed.h"

#include <algorithm>
#include <chrono>
#include <numeric>
#include <optional>
#include <ranges>

namespace millrace {

void StreamFeed::send_rows(int64_t step, StepBatch& batch, const std::vector<int64_t>& sizes) {
  if (ranks_) {
    batch.send_rows(sizes.empty() ? even_sizes(batch.samples()) : sizes,
                    [&](int64_t part) { return ranks_(step * parts_per_step() + part); });
  }
}

void StreamFeed::route(MicrobatchRanks ranks) {
  const std::lock_guard lock(mutex_);
  ranks_ = std::move(ranks);
  for (const auto& [step, batch] : held_) {
    send_rows(step, *batch, steps_.at(step - first_kept_).sizes);
  }
}

void StreamFeed::add(SourcedStep input) {
  const int64_t step = num_loaded();
  std::vector<int64_t> sizes;
  if (is_divided_) {
    sizes = input.batch->part_sizes(model_, parts_per_step(), balances_rows_);
  }
  send_rows(step, *input.batch, sizes);
  const std::lock_guard lock(mutex_);
  steps_.push_back({input.batch->samples(), std::move(input.groups), std::move(sizes)});
  held_[step] = std::move(input.batch);
  arrived_.notify_all();
}

void StreamFeed::end_epoch() {
  const std::lock_guard lock(mutex_);
  ended_ = true;
  arrived_.notify_all();
}

void StreamFeed::read_one(std::optional<double> timeout_s) {
  try {
    if (!timeout_s || source_.ready(*timeout_s)) {
      std::optional<SourcedStep> input = source_.next();
      input ? add(std::move(*input)) : end_epoch();
    }
  } catch (...) {
    end_epoch();
    throw;
  }
}

int64_t StreamFeed::load(int64_t count) {
  while (!ended_ && num_loaded() < count) {
    read_one();
  }
  return std::min(count, num_loaded());
}

void StreamFeed::advance(int64_t count) {
  ranks_ = nullptr;
  load(count);  // a process without ranks may be behind
  const std::lock_guard lock(mutex_);
  const int64_t dropped = std::clamp<int64_t>(count - first_kept_, 0, std::ssize(steps_));
  steps_.erase(steps_.begin(), steps_.begin() + dropped);
  first_kept_ = std::max<int64_t>(first_kept_ - count, 0);
  std::map<int64_t, std::shared_ptr<StepBatch>> later;
  for (auto& [step, input] : held_) {
    if (step >= count) {
      later[step - count] = std::move(input);
    }
  }
  held_ = std::move(later);
}

void StreamFeed::begin_segment(int64_t parts, std::size_t num_readers, int64_t steps_ahead,
                               bool balances_rows) {
  const std::lock_guard lock(mutex_);
  if (!is_divided_ || parts != parts_per_step() || balances_rows != balances_rows_) {
    for (const auto& [step, batch] : held_) {
      steps_.at(step - first_kept_).sizes = batch->part_sizes(model_, parts, balances_rows);
    }
  }
  set_parts(parts, model_);
  balances_rows_ = balances_rows;
  is_divided_ = true;
  num_readers_ = num_readers;
  steps_ahead_ = steps_ahead;
  released_.clear();
  furthest_ = 0;
  segment_ended_ = false;
}

void StreamFeed::serve(double timeout_s) {
  std::unique_lock lock(mutex_);
  const auto wanted = [this] { return !ended_ && num_arrived() <= furthest_ + steps_ahead_; };
  if (timeout_s > 0) {
    wanted_.wait_for(lock, std::chrono::duration<double>(timeout_s),
                     [&] { return segment_ended_ || woken_ || wanted(); });
  }
  woken_ = false;
  if (segment_ended_ || !wanted()) {
    return;
  }
  lock.unlock();
  // Short, because the end of the segment does not interrupt this wait.
  constexpr double kReadyS = 0.005;
  read_one(kReadyS);
}

void StreamFeed::follow(int64_t step) {
  const std::lock_guard lock(mutex_);
  furthest_ = std::max(furthest_, step);
  // A new plan may give this process ranks, which then start at one of the latest steps.
  held_.erase(held_.begin(), held_.lower_bound(step - 2 * (steps_ahead_ + 1)));
}

void StreamFeed::forget_before(int64_t step) {
  const std::lock_guard lock(mutex_);
  // The last step stays, for groups().
  const int64_t end = std::min(step, held_.empty() ? num_arrived() - 1 : held_.begin()->first);
  for (; first_kept_ < end; ++first_kept_) {
    steps_.pop_front();
  }
}

int64_t StreamFeed::num_loaded() const {
  const std::lock_guard lock(mutex_);
  return num_arrived();
}

void StreamFeed::end_segment() const {
  const std::lock_guard lock(mutex_);
  segment_ended_ = true;
  wanted_.notify_all();
}

void StreamFeed::wake() const {
  const std::lock_guard lock(mutex_);
  woken_ = true;
  wanted_.notify_all();
}

std::optional<int64_t> StreamFeed::poll_samples(int64_t step) const {
  std::unique_lock lock(mutex_);
  if (step >= num_arrived() && !ended_) {
    furthest_ = std::max(furthest_, step);
    wanted_.notify_all();
    return std::nullopt;
  }
  lock.unlock();
  return step_samples(step);
}

int64_t StreamFeed::step_samples(int64_t step) const {
  std::unique_lock lock(mutex_);
  if (step > furthest_) {
    furthest_ = step;
    wanted_.notify_all();
  }
  // Lasts as long as the stream's next(), which ends when it fails or another process does.
  arrived_.wait(lock, [&] { return step < num_arrived() || ended_; });
  return step < num_arrived() ? steps_.at(static_cast<std::size_t>(step - first_kept_)).samples : 0;
}

Feed::Part StreamFeed::locate(int64_t microbatch) const {
  const Part even = find(microbatch);
  const std::lock_guard lock(mutex_);
  if (even.step >= num_arrived() || steps_.at(even.step - first_kept_).sizes.empty()) {
    return even;
  }
  const std::vector<int64_t>& sizes = steps_[even.step - first_kept_].sizes;
  const auto own = sizes.begin() + microbatch % parts_per_step();
  return {even.step, std::reduce(sizes.begin(), own), *own};
}

Batch StreamFeed::part(int64_t microbatch) const {
  const Part part = locate(microbatch);
  std::unique_lock lock(mutex_);
  const std::shared_ptr<const StepBatch> batch = held_.at(part.step);
  lock.unlock();
  return batch->microbatch(model_, part.first, part.size);
}

// A round of replicas that the end of the stream cuts short takes the last settings.
std::vector<OptimizerSettings> StreamFeed::groups(int64_t step) const {
  step_samples(step);
  const std::lock_guard lock(mutex_);
  return steps_.at(std::min(static_cast<std::size_t>(step - first_kept_), steps_.size() - 1))
      .groups;
}

void StreamFeed::release(int rank, int stage, int64_t step) const {
  const std::lock_guard lock(mutex_);
  released_[{rank, stage}] = step;
  if (released_.size() == num_readers_) {
    held_.erase(held_.begin(), held_.lower_bound(std::ranges::min(released_ | std::views::values)));
  }
}

}  // namespace millrace
