#include "tests/support/test_device_streams.h"

#include <algorithm>
#include <sstream>

namespace millrace::testing {
namespace {

bool covers(const StreamChecker::Clock& clock, StreamChecker::Stream stream, int64_t number) {
  const auto found = clock.find(stream);
  return found != clock.end() && found->second >= number;
}

std::string describe(const StreamChecker::Access& access) {
  std::ostringstream text;
  text << access.by << (access.writes ? " writes" : " reads") << " bytes [" << access.begin << ", "
       << access.end << ") on stream " << access.stream.second << " of device "
       << access.stream.first;
  return text.str();
}

}  // namespace

// Leaves out finished work, which keeps the clocks small.
void StreamChecker::merge(Clock& into, const Clock& other) const {
  for (const auto& [stream, number] : other) {
    into[stream] = std::max(into[stream], number);
  }
  std::erase_if(into, [this](const auto& each) { return covers(host_, each.first, each.second); });
}

StreamChecker::Clock StreamChecker::record(Stream stream) {
  clocks_[stream][stream] = ++last_number_;
  return clocks_[stream];
}

void StreamChecker::wait(Stream stream, const Clock& event) { merge(clocks_[stream], event); }

void StreamChecker::wait_on_host(const Clock& event) {
  for (const auto& [stream, number] : event) {
    host_[stream] = std::max(host_[stream], number);
  }
}

bool StreamChecker::has_happened(const Clock& event) const {
  return std::ranges::all_of(
      event, [this](const auto& each) { return covers(host_, each.first, each.second); });
}

bool StreamChecker::precedes(const Clock& event, Stream stream) const {
  const auto own = clocks_.find(stream);
  return std::ranges::all_of(event, [&](const auto& each) {
    return covers(host_, each.first, each.second) ||
           (own != clocks_.end() && covers(own->second, each.first, each.second));
  });
}

void StreamChecker::free(const History& history) {
  Clock uses;
  for (const Access& access : history.accesses) {
    // The allocator waits for each recorded stream, and so for all that this stream waited for.
    const bool is_awaited = std::ranges::any_of(history.recorded, [&](Stream stream) {
      return stream != history.owner && covers(clocks_[stream], access.stream, access.number);
    });
    if (access.stream == history.owner || !is_awaited) {
      uses[access.stream] = access.number;
    }
  }
  merge(freed_[history.owner], uses);
}

std::optional<std::string> StreamChecker::add(History& history, Access access) {
  if (!precedes(history.former_uses, access.stream)) {
    return describe(access) +
           ", but the memory may be that of a freed tensor that another stream still uses";
  }
  Clock& clock = clocks_[access.stream];
  std::erase_if(history.accesses,
                [this](const Access& old) { return covers(host_, old.stream, old.number); });
  for (const Access& old : history.accesses) {
    if ((old.writes || access.writes) && old.begin < access.end && access.begin < old.end &&
        !covers(clock, old.stream, old.number)) {
      return describe(access) + " without waiting until " + describe(old);
    }
  }
  // Whatever races with one of these also races with the new access.
  std::erase_if(history.accesses, [&](const Access& old) {
    return access.begin <= old.begin && old.end <= access.end &&
           (access.writes || (!old.writes && old.stream == access.stream));
  });
  access.number = clock[access.stream] = ++last_number_;
  history.accesses.push_back(std::move(access));
  return std::nullopt;
}

}  // namespace millrace::testing
