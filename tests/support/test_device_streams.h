// The test device's stream checker. A vector clock per stream says which work of other streams is
// known to run before the stream's next. Two accesses race if they overlap, one writes, and neither
// is known to run first.
//
// The checker does not see how threads synchronize, so one thread's host wait counts for all
// threads. That can hide a race, but never reports a false one. Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

namespace millrace::testing {

class StreamChecker {
 public:
  using Stream = std::pair<int, int64_t>;   // device index and stream id
  using Clock = std::map<Stream, int64_t>;  // the number of each stream's last work

  struct Access {
    Stream stream;
    std::size_t begin = 0;  // bytes
    std::size_t end = 0;
    bool writes = false;
    std::string by;  // the operator
    int64_t number = 0;
  };

  // What is known about one allocation.
  struct History {
    Stream owner;
    Clock former_uses;  // of any memory that the owner's allocator had taken back
    std::set<Stream> recorded{};
    std::vector<Access> accesses{};
  };

  Clock record(Stream stream);
  void wait(Stream stream, const Clock& event);
  void wait_on_host(const Clock& event);
  bool has_happened(const Clock& event) const;
  bool precedes(const Clock& event, Stream stream) const;

  // Like libtorch's allocator, a stream reuses freed memory at once, and waits only for the streams
  // that were recorded on it.
  History allocate(Stream stream) { return {stream, freed_[stream]}; }
  void free(const History& history);

  // Describes the race, if there is one.
  std::optional<std::string> add(History& history, Access access);

 private:
  void merge(Clock& into, const Clock& other) const;

  std::map<Stream, Clock> clocks_;
  std::map<Stream, Clock> freed_;
  Clock host_;
  int64_t last_number_ = 0;
};

}  // namespace millrace::testing
