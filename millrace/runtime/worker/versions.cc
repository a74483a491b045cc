#include "millrace/runtime/worker/versions.h"

#include <algorithm>
#include <string>
#include <utility>

namespace millrace {

WeightVersions::WeightVersions(const Stage& stage, at::Tensor initial) : stage_(&stage) {
  Buffer buffer;
  buffer.views = initial.defined() ? stage.views(initial) : WeightViews();
  buffer.flat = std::move(initial);
  buffer.version = 0;
  buffers_.push_back(std::move(buffer));
}

void WeightVersions::start(const ActionList& actions, int stage, const Repetition& made,
                           int num_aggregated, int64_t extrapolated) {
  for (Buffer& buffer : buffers_) {
    buffer.version = buffer.version == newest_version_ ? 0 : kNone;
  }
  newest_version_ = 0;
  repetition_ = made;
  num_aggregated_ = num_aggregated;
  extrapolated_ = extrapolated;
  if (exact_.flat.defined()) {
    flat(0).copy_(exact_.flat);
  } else if (extrapolated > 0) {
    exact_.flat = stage_->new_flat();
    exact_.flat.copy_(flat(0));
    exact_.views = stage_->views(exact_.flat);
  }
  last_read_.clear();
  step_index_.clear();
  for (std::size_t i = 0; i < actions.size(); ++i) {
    const Action& action = actions[i];
    if (action.stage != stage) {
      continue;
    }
    if (action.kind == ActionKind::kStep) {
      step_index_.push_back(i);
    }
    if (!is_compute(action.kind) || action.version == kNone) {
      continue;
    }
    const auto version = static_cast<std::size_t>(action.version);
    if (version >= last_read_.size()) {
      last_read_.resize(version + 1, 0);
    }
    last_read_[version] = i + 1;
  }
}

std::size_t WeightVersions::last_read(int64_t listed_version) const {
  return listed_version >= 0 && listed_version < std::ssize(last_read_)
             ? last_read_[static_cast<std::size_t>(listed_version)]
             : 0;
}

const WeightVersions::Buffer& WeightVersions::find(int64_t version) const {
  for (const Buffer& buffer : buffers_) {
    if (buffer.version == version) {
      return buffer;
    }
  }
  throw Error(ErrorCode::kInternal, "weight version " + std::to_string(version) +
                                        " is read but not live; newest is " +
                                        std::to_string(newest_version_));
}

WeightVersions::Buffer& WeightVersions::find(int64_t version) {
  return const_cast<Buffer&>(std::as_const(*this).find(version));
}

const WeightViews& WeightVersions::read(int64_t version) const {
  const Buffer& buffer = find(version);
  MILLRACE_CHECK(buffer.flat.defined(), "a zero-3 stage has no whole weights");
  return buffer.views;
}
const at::Tensor& WeightVersions::flat(int64_t version) const { return find(version).flat; }

WeightVersions::Buffer& WeightVersions::free_buffer() {
  for (Buffer& buffer : buffers_) {
    if (buffer.version == kNone) {
      return buffer;
    }
  }
  Buffer buffer;
  buffer.flat = stage_->new_flat();
  buffer.views = stage_->views(buffer.flat);
  buffers_.push_back(std::move(buffer));
  return buffers_.back();
}

at::Tensor& WeightVersions::buffer_for(int64_t version) {
  at::Tensor& reserved = reserve(version);
  if (!exact_.flat.defined()) {
    return reserved;
  }
  reserved.copy_(exact_.flat);  // made() needs the weights from before the update
  return exact_.flat;
}

at::Tensor& WeightVersions::reserve(int64_t version) {
  MILLRACE_CHECK(version == newest_version_ + 1, "weight versions must be created consecutively");
  const int64_t shift = repetition_.shift(version);
  const std::size_t index = step_index_.at(static_cast<std::size_t>(version - shift - 1));
  const auto is_needed = [&](int64_t older) {
    return version - older < num_aggregated_ || last_read(older - shift) > index;
  };
  for (Buffer& buffer : buffers_) {
    if (buffer.version != kNone && buffer.version != newest_version_ &&
        !is_needed(buffer.version)) {
      buffer.version = kNone;
    }
  }
  making_ = version;
  if (!is_needed(newest_version_)) {
    return find(newest_version_).flat;
  }
  Buffer& buffer = free_buffer();
  buffer.version = version;
  const auto live = std::count_if(buffers_.begin(), buffers_.end(),
                                  [](const Buffer& b) { return b.version != kNone; });
  peak_live_ = std::max(peak_live_, static_cast<int>(live));
  return buffer.flat;
}

void WeightVersions::made(int64_t version) {
  MILLRACE_CHECK(version == making_);
  const bool own_buffer = std::any_of(buffers_.begin(), buffers_.end(), [&](const Buffer& buffer) {
    return buffer.version == version;
  });
  if (!own_buffer) {
    find(newest_version_).version = version;  // written in place
  }
  newest_version_ = version;
  making_ = kNone;
  if (exact_.flat.defined()) {
    flat(version).sub_(exact_.flat).mul_(-static_cast<double>(extrapolated_)).add_(exact_.flat);
  }
}

void WeightVersions::aggregate() {
  const int64_t count = std::min<int64_t>(num_aggregated_, newest_version_ + 1);
  if (count == 1) {
    return;
  }
  const at::Tensor& mean = newest();
  for (int64_t age = 1; age < count; ++age) {
    mean.add_(flat(newest_version_ - age));
  }
  mean.div_(static_cast<double>(count));
}

bool WeightVersions::holds(const at::Tensor& tensor) const {
  return std::ranges::any_of(buffers_, [&tensor](const Buffer& buffer) {
    return buffer.flat.defined() && buffer.flat.is_alias_of(tensor);
  });
}

int64_t WeightVersions::bytes() const {
  int64_t sum = exact_.flat.defined() ? static_cast<int64_t>(exact_.flat.nbytes()) : 0;
  for (const Buffer& buffer : buffers_) {
    sum += buffer.flat.defined() ? static_cast<int64_t>(buffer.flat.nbytes()) : 0;
  }
  return sum;
}

at::Tensor& WeightVersions::newest() {
  return exact_.flat.defined() ? exact_.flat : find(newest_version_).flat;
}

const at::Tensor& WeightVersions::newest() const {
  return exact_.flat.defined() ? exact_.flat : flat(newest_version_);
}

const WeightViews& WeightVersions::newest_views() const {
  return exact_.flat.defined() ? exact_.views : read(newest_version_);
}

}  // namespace millrace
