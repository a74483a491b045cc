#include "millrace/runtime/worker/feed/padded_feed.h"

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/core/assignment.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/device/copies.h"

namespace millrace {

PaddedFeed::PaddedFeed(const Feed& whole, int64_t parts, const Model& model)
    : Feed(parts), whole_(whole), num_parts_(parts), model_(model) {
  MILLRACE_CHECK(parts >= 1 && model.converted != nullptr);
}

Batch PaddedFeed::part(int64_t microbatch) const { return assigned(microbatch).batch; }

std::vector<PaddedFeed::Assigned> PaddedFeed::divide(int64_t step) const {
  const BatchSignature& signature = model_.converted->signature;
  Batch all = whole_.part(step);
  // The host needs the lengths, and the result serves ranks on other streams too.
  all.input = on_host(all.input);
  std::ranges::transform(all.extra, all.extra.begin(), on_host);
  const std::vector<int64_t> lengths = signature.unpadded_lengths(all);
  std::vector<Assigned> microbatches;
  int64_t first = 0;
  for (const std::vector<std::size_t>& members : assign_padded(lengths, num_parts_)) {
    std::vector<int64_t> samples;
    int64_t longest = 0;
    for (const std::size_t sample : members) {
      samples.push_back(static_cast<int64_t>(sample));
      longest = std::max(longest, lengths[sample]);
    }
    const int64_t count = std::ssize(samples);
    Batch batch = count > 0 ? signature.trimmed(all, samples, longest) : Batch{};
    microbatches.push_back({.first = first, .samples = count, .batch = std::move(batch)});
    first += count;
  }
  return microbatches;
}

PaddedFeed::Assigned PaddedFeed::assigned(int64_t microbatch) const {
  // A flush keeps the ranks within a step of each other.
  constexpr std::size_t kKeptSteps = 2;
  const int64_t step = microbatch / num_parts_;
  if (step_samples(step) == 0) {  // may wait for the batch, so it comes before the lock
    return {};
  }
  const std::lock_guard lock(mutex_);
  auto found = recent_.find(step);
  if (found == recent_.end()) {
    if (recent_.size() >= kKeptSteps) {
      recent_.erase(recent_.begin());
    }
    found = recent_.emplace(step, divide(step)).first;
  }
  return found->second[static_cast<std::size_t>(microbatch % num_parts_)];
}

}  // namespace millrace
