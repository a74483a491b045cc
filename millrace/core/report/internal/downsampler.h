// Min-max downsampling of a series of events, in one pass and bounded memory.
#pragma once

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <map>
#include <optional>
#include <vector>

namespace millrace::internal {

// Divides the series into at most `max_buckets` buckets of equal length. Of each it keeps the
// events with the smallest and the largest value, and the first whose value is not finite. It also
// keeps the first and the last event of the series.
template <typename Event>
class Downsampler {
 public:
  struct Result {
    std::vector<Event> events;
    // For each event, the mean of its bucket's finite values. Empty if no event is left out.
    std::vector<double> means;
  };

  // `max_buckets` is even.
  Downsampler(double Event::*value, std::size_t max_buckets)
      : value_(value), max_buckets_(max_buckets) {}

  void add(const Event& event) {
    if (count_ == max_buckets_ * bucket_length_) {
      halve();
    }
    if (count_ % bucket_length_ == 0) {
      buckets_.emplace_back();
    }
    last_ = {count_++, event};
    first_ = last_.index == 0 ? last_ : first_;
    const double value = event.*value_;
    merge(buckets_.back(), std::isfinite(value)
                               ? Bucket{.least = last_, .most = last_, .sum = value, .finite = 1}
                               : Bucket{.nonfinite = last_});
  }

  Result result() const {
    std::map<std::size_t, const Event*> kept;
    for (const Bucket& bucket : buckets_) {
      for (const std::optional<Point>* point : {&bucket.least, &bucket.most, &bucket.nonfinite}) {
        if (*point) {
          kept.emplace((*point)->index, &(*point)->event);
        }
      }
    }
    if (count_ > 0) {
      kept.insert({{first_.index, &first_.event}, {last_.index, &last_.event}});
    }
    Result result;
    for (const auto& [index, event] : kept) {
      result.events.push_back(*event);
      if (kept.size() < count_) {
        const Bucket& bucket = buckets_[index / bucket_length_];
        result.means.push_back(bucket.finite > 0 ? bucket.sum / static_cast<double>(bucket.finite)
                                                 : std::numeric_limits<double>::quiet_NaN());
      }
    }
    return result;
  }

 private:
  struct Point {
    std::size_t index = 0;
    Event event{};
  };
  struct Bucket {
    std::optional<Point> least{};
    std::optional<Point> most{};
    std::optional<Point> nonfinite{};
    double sum = 0;  // of the finite values
    int64_t finite = 0;
  };

  void merge(Bucket& into, const Bucket& next) const {
    if (next.least && (!into.least || next.least->event.*value_ < into.least->event.*value_)) {
      into.least = next.least;
    }
    if (next.most && (!into.most || next.most->event.*value_ > into.most->event.*value_)) {
      into.most = next.most;
    }
    if (!into.nonfinite) {
      into.nonfinite = next.nonfinite;
    }
    into.sum += next.sum;
    into.finite += next.finite;
  }

  void halve() {
    for (std::size_t i = 0; i < max_buckets_ / 2; ++i) {
      buckets_[i] = buckets_[2 * i];
      merge(buckets_[i], buckets_[2 * i + 1]);
    }
    buckets_.resize(max_buckets_ / 2);
    bucket_length_ *= 2;
  }

  double Event::*value_;
  std::size_t max_buckets_;
  std::size_t bucket_length_ = 1;
  std::size_t count_ = 0;
  std::vector<Bucket> buckets_;
  Point first_;
  Point last_;
};

}  // namespace millrace::internal
