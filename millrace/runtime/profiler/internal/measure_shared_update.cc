#include "millrace/runtime/profiler/internal/measure_shared_update.h"

#include <algorithm>
#include <memory>
#include <numeric>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/base/heap.h"
#include "millrace/base/median.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/runtime/stage/team.h"
#include "millrace/runtime/worker/update/shared_update.h"

namespace millrace::internal {
namespace {

// One replica's part. Its waits for the others do not count, as in a trace.
double time_shared_updates(const ProfileRequest& request, std::unique_ptr<Group> group,
                           int64_t elements) {
  constexpr int kRounds = 8;
  constexpr double kGradientValue = 1e-3;
  const ParameterStore store(request.model->dtype());
  FlatLayout layout{.elements = elements, .offsets = {0}, .store = store};
  layout.borrows_state = group->member() != 0;
  const std::unique_ptr<Optimizer> optimizer = make_optimizer(request.train, std::move(layout));
  const at::Tensor gradient = store.zeros(elements);
  SharedUpdate update(std::move(group), gradient, *optimizer);
  const at::Tensor weights = update.first_of(store.zeros(elements));
  std::vector<double> seconds;
  for (int round = 0; round < kRounds; ++round) {
    gradient.fill_(kGradientValue);  // each replica writes its own, as a backward pass does
    Transfer transfer;
    const double begin_s = monotonic_s();
    update.apply(weights, weights, {.samples = 1, .lr = request.train.lr},
                 SharedUpdate::Prologue::kSumAndCheck, transfer);
    seconds.push_back(monotonic_s() - begin_s - transfer.wait_s);
  }
  return median(std::move(seconds));
}

// Of the slowest replica.
double shared_update_seconds(const ProfileRequest& request, int64_t elements) {
  constexpr double kMeetingTimeoutS = 600;
  std::vector<int> ranks(static_cast<std::size_t>(request.busy_ranks));
  std::iota(ranks.begin(), ranks.end(), 0);
  std::vector<double> seconds(ranks.size());
  InprocWorld world(request.busy_ranks, kMeetingTimeoutS);
  run_ranks(
      ranks, [&](const Error& cause) { world.abort(cause); },
      [&](int rank) {
        const std::unique_ptr<Communicator> communicator = world.communicator(rank);
        seconds[static_cast<std::size_t>(rank)] =
            time_shared_updates(request, communicator->group(ranks), elements);
      });
  return std::ranges::max(seconds);
}

}  // namespace

double measure_shared_update_ratio(const ProfileRequest& request,
                                   const std::vector<LayerProfile>& layers) {
  int64_t bytes = 0;
  double update_s = 0;
  for (const LayerProfile& layer : layers) {
    bytes += layer.parameter_bytes;
    update_s += layer.update_s;
  }
  if (bytes == 0 || update_s <= 0 || request.train.device != "cpu" || request.busy_ranks < 2 ||
      request.busy_ranks + request.other_ranks > num_usable_cores() ||
      updates_whole_matrices(request.train)) {
    return 0;
  }
  const auto element_bytes = static_cast<int64_t>(c10::elementSize(request.model->dtype()));
  const int64_t num_buffers = 2 + std::ssize(optimizer_state(request.train).buffers);
  const int64_t elements =
      std::max<int64_t>(1, std::min(bytes, request.group_bytes / num_buffers) / element_bytes);
  const TransientMemory transient;
  const double whole_s = shared_update_seconds(request, elements) * static_cast<double>(bytes) /
                         static_cast<double>(elements * element_bytes);
  return std::clamp(whole_s / update_s, 0.0, kMaxSharedUpdateRatio);
}

}  // namespace millrace::internal
