#include "millrace/planning/sim/reductions.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/core/world_place.h"

namespace millrace {

double CollectiveFit::seconds(double bytes) const {
  const double slope =
      (large_s - small_s) / static_cast<double>(std::max<int64_t>(1, large_bytes - small_bytes));
  return small_s + std::max(0.0, bytes - static_cast<double>(small_bytes)) * slope;
}

Value to_value(const std::vector<CollectiveFit>& fits) {
  Value list = Value::list();
  for (const CollectiveFit& fit : fits) {
    Value item = Value::map();
    item.set("name", Value::of(fit.name));
    item.set("num_members", Value::of(fit.num_members));
    item.set("small_bytes", Value::of(fit.small_bytes));
    item.set("small_s", Value::of(fit.small_s));
    item.set("large_bytes", Value::of(fit.large_bytes));
    item.set("large_s", Value::of(fit.large_s));
    list.push(std::move(item));
  }
  Value value = Value::map();
  value.set("collectives", std::move(list));
  return value;
}

std::vector<CollectiveFit> collective_fits_from(const Document& document) {
  std::vector<CollectiveFit> fits;
  Reader reader(document);
  for (Reader& item : reader.objects("collectives")) {
    CollectiveFit fit;
    fit.name = item.text("name");
    fit.num_members = static_cast<int>(item.integer("num_members"));
    fit.small_bytes = item.integer("small_bytes");
    fit.small_s = item.number("small_s");
    fit.large_bytes = item.integer("large_bytes");
    fit.large_s = item.number("large_s");
    fits.push_back(std::move(fit));
  }
  return fits;
}

Reductions::Reductions(Cluster cluster, int num_ranks, int num_processes, std::string collective,
                       std::shared_ptr<const Codec> codec, std::vector<CollectiveFit> fits)
    : cluster_(std::move(cluster)),
      num_ranks_(num_ranks),
      num_processes_(num_processes),
      collective_(std::move(collective)),
      codec_(std::move(codec)),
      fits_(std::move(fits)) {
  if (collective_ != "auto" && collective_ != kRingOrNative) {
    find_collective(collective_);
  }
  if ((collective_ == "native" || collective_ == kRingOrNative) && codec_ != nullptr) {
    throw Error(ErrorCode::kInvalidArgument,
                "the communication backend's native all-reduce does not support codecs; set codec "
                "= \"none\", or choose a collective other than \"native\"")
        .at_key("parallel.codec");
  }
}

TimedCollective Reductions::time_one(const std::vector<int>& leaders, int64_t elements,
                                     int64_t element_bytes) const {
  WireBytes bytes = plain_bytes(static_cast<double>(element_bytes));
  if (codec_ != nullptr && element_bytes == sizeof(float)) {
    bytes = [this](int64_t block) { return static_cast<double>(codec_->wire_bytes(block)); };
  }
  const int64_t piece = std::max<int64_t>(1, kPieceBytes / element_bytes);
  std::vector<int64_t> pieces;  // elements of each
  for (int64_t left = elements; left > 0 || pieces.empty(); left -= piece) {
    pieces.push_back(std::min(left, piece));
  }
  // The wire's bytes, were each one message.
  std::vector<double> piece_bytes;
  for (const int64_t size : pieces) {
    piece_bytes.push_back(size > 0 ? bytes(size) : 0);
  }
  TimedCollective one{.name = collective_, .grid = {}, .seconds = 0};
  if (collective_ == kRingOrNative) {
    one.name = elements * element_bytes < kLeastNativeBytes ? "ring" : "native";
  }
  if (const auto fit = fastest_fit(one.name, static_cast<int>(leaders.size()), piece_bytes)) {
    return *fit;
  }
  if (collective_ == "auto") {
    const Size first{leaders, pieces.front(), element_bytes};
    if (!fastest_.contains(first)) {
      fastest_[first] = choose_collective(leaders, pieces.front(), cluster_, bytes).best;
    }
    one = fastest_[first];
  }
  if (one.name == "native") {
    one.seconds = cluster_.all_reduce_s(leaders, static_cast<double>(elements * element_bytes));
    return one;
  }
  one.seconds = 0;
  for (const int64_t size : pieces) {
    one.seconds += piece_s(one, leaders, size, element_bytes, bytes);
  }
  return one;
}

double Reductions::piece_s(const TimedCollective& collective, const std::vector<int>& leaders,
                           int64_t elements, int64_t element_bytes, const WireBytes& bytes) const {
  const auto key =
      std::tuple(collective.name, collective.grid, Size{leaders, elements, element_bytes});
  if (!piece_s_.contains(key)) {
    CollectiveConfig config = collective_config(leaders, elements, cluster_);
    config.grid = collective.grid;
    piece_s_[key] =
        time_program(make_collective(collective.name, config), leaders, cluster_, bytes).seconds;
  }
  return piece_s_[key];
}

std::optional<TimedCollective> Reductions::fastest_fit(const std::string& collective,
                                                       int num_members,
                                                       const std::vector<double>& pieces) const {
  std::optional<TimedCollective> best;
  for (const CollectiveFit& fit : fits_) {
    const bool eligible =
        fit.num_members == num_members &&
        (collective == "auto" ? codec_ == nullptr || fit.name != "native" : collective == fit.name);
    if (!eligible) {
      continue;
    }
    // The engine's own takes all at once.
    double seconds = 0;
    if (fit.name == "native") {
      seconds = fit.seconds(std::accumulate(pieces.begin(), pieces.end(), 0.0));
    } else {
      for (const double bytes : pieces) {
        seconds += fit.seconds(bytes);
      }
    }
    if (!best || seconds < best->seconds) {
      best = TimedCollective{.name = fit.name, .grid = {}, .seconds = seconds};
    }
  }
  return best;
}

TimedCollective Reductions::choose(const std::vector<int>& leaders, int64_t elements,
                                   int64_t element_bytes) const {
  const Size key{leaders, elements, element_bytes};
  const std::lock_guard lock(mutex_);
  const auto found = known_.find(key);
  if (found != known_.end()) {
    return found->second;
  }
  return known_.emplace(key, time_one(leaders, elements, element_bytes)).first->second;
}

double Reductions::seconds(const std::vector<int>& ranks, double bytes) const {
  std::map<int, std::vector<int>> by_process;
  for (const int rank : ranks) {
    by_process[process_of_rank(rank, num_ranks_, num_processes_)].push_back(rank);
  }
  std::vector<int> leaders;
  double inside_s = 0;
  for (const auto& [process, members] : by_process) {
    leaders.push_back(members.front());
    double own_s = cluster_.all_reduce_s(members, bytes);
    if (members.size() > 1 && by_process.size() > 1) {
      own_s += bytes / cluster_.bandwidth_between(members[0], members[1]);
    }
    inside_s = std::max(inside_s, own_s);
  }
  if (leaders.size() == 1) {
    return inside_s;
  }
  constexpr int64_t kElementBytes = 4;
  const auto elements = static_cast<int64_t>(std::ceil(bytes / static_cast<double>(kElementBytes)));
  return inside_s + choose(leaders, elements, kElementBytes).seconds;
}

}  // namespace millrace
