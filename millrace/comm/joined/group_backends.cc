#include "millrace/comm/joined/group_backends.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <functional>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/comm/device_tensors.h"

namespace millrace {
namespace {

class StartedCollective final : public PendingCollective {
 public:
  StartedCollective(const Transfer& transfer, std::function<void()> finish)
      : transfer_(transfer), finish_(std::move(finish)) {}

  Transfer wait() override {
    if (finish_) {
      const double start_s = monotonic_s();
      std::exchange(finish_, nullptr)();
      transfer_.wait_s += monotonic_s() - start_s;
    }
    return transfer_;
  }

 private:
  Transfer transfer_;
  std::function<void()> finish_;
};

bool tensors_fit(const BackendCall& call, int64_t num_members) {
  const bool gathers = call.kind == BackendCall::Kind::kAllGather;
  const bool scatters = call.kind == BackendCall::Kind::kReduceScatter;
  const at::Tensor& input = call.input;
  const at::Tensor& output = call.output;
  return input.defined() && output.defined() && input.is_contiguous() && output.is_contiguous() &&
         input.scalar_type() == output.scalar_type() &&
         (!scatters || is_summable(input.scalar_type())) &&
         input.numel() * (gathers ? num_members : 1) ==
             output.numel() * (scatters ? num_members : 1);
}

}  // namespace

std::unique_ptr<PendingCollective> finished_collective(const Transfer& transfer) {
  return std::make_unique<StartedCollective>(transfer, nullptr);
}

GroupBackends::GroupBackends(Setup setup, const AbortFlag& abort, ProcessCounters& counters)
    : setup_(std::move(setup)), abort_(abort), counters_(counters) {}

std::unique_ptr<PendingCollective> GroupBackends::start(const BackendCall& call,
                                                        at::ScalarType dtype) {
  const BackendPlace& place = setup_.host.place;
  if (!tensors_fit(call, place.num_members)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("a collective over {} ranks needs contiguous tensors of one dtype and "
                            "equal shards, found input {} and output {}",
                            place.num_members, to_string(fingerprint_of(call.input)),
                            to_string(fingerprint_of(call.output))));
  }
  if (call.input.numel() == 0) {
    return finished_collective({});
  }
  const double start_s = monotonic_s();
  const bool on_devices = setup_.devices != nullptr && setup_.devices->carries(call.input);
  BackendCall placed = call;
  placed.input =
      on_devices ? call.input.to(setup_.devices->device(), dtype) : staged_on_host(call.input);
  if (call.output.is_same(call.input)) {
    placed.output = placed.input;
  } else if (call.output.device() != placed.input.device()) {
    placed.output = at::empty(call.output.sizes(), placed.input.options());
  }
  if (!on_devices && host_ == nullptr) {
    host_ = std::make_unique<BackendGroup>(setup_.host, abort_, counters_);
  }
  const BackendGroup::Wait wait =
      on_devices ? setup_.devices->start(setup_.processes, placed, setup_.maximum)
                 : host_->start(placed);
  const Transfer transfer{monotonic_s() - start_s,
                          call.sent_bytes(place.member, place.num_members)};
  return std::make_unique<StartedCollective>(
      transfer, [this, wait, output = call.output, result = placed.output] {
        setup_.run_wait(wait);
        if (!result.is_same(output)) {
          queue_copy(output, result);
        }
      });
}

}  // namespace millrace
