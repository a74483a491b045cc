#include "millrace/comm/c10d/gloo_backend.h"

#include <ATen/Dispatch.h>
#include <ATen/ops/empty.h>

#include <algorithm>
#include <chrono>
#include <cstring>
#include <functional>
#include <utility>
#include <vector>

#include "millrace/comm/c10d/backend_group.h"

namespace millrace {
namespace {

constexpr int kGlooMessageTag = 1;
constexpr int kGlooUnusedTag = 2;
constexpr int64_t kScatterPieceBytes = 4 << 20;

// Without libtorch's operator, which would start intra-op threads for Gloo's thread.
void add_serially(const at::Tensor& sum, const at::Tensor& left, const at::Tensor& right) {
  AT_DISPATCH_FLOATING_TYPES_AND2(
      at::kHalf, at::kBFloat16, sum.scalar_type(), "reduce_scatter", [&] {
        const scalar_t* first = left.const_data_ptr<scalar_t>();
        std::transform(first, first + sum.numel(), right.const_data_ptr<scalar_t>(),
                       sum.data_ptr<scalar_t>(), std::plus<scalar_t>());
      });
}

class GlooTask final : public c10d::ProcessGroupGloo::AsyncWork {
 public:
  GlooTask(std::shared_ptr<::gloo::Context> context, std::function<void()> body)
      : AsyncWork(std::move(context), {}, c10d::OpType::COALESCED, /*seq=*/0, c10d::kUnsetTimeout),
        body_(std::move(body)) {}

  void run() override { std::exchange(body_, nullptr)(); }
  const std::vector<at::Tensor> getInputTensors() override { return {}; }
  const std::vector<at::Tensor> getOutputTensors() override { return {}; }

 private:
  std::function<void()> body_;
};

// What the tasks do. It uses only the base class, whose destructor waits for them.
class GlooRing {
 public:
  explicit GlooRing(c10d::ProcessGroupGloo& group) : group_(group) {}

  // Receives come first. Gloo asks for each message, and must not do so behind a payload.
  void transfer(const std::vector<BackendMessage>& sends,
                const std::vector<BackendMessage>& receives) const {
    std::vector<c10::intrusive_ptr<c10d::Work>> works;
    for (const BackendMessage& each : receives) {
      std::vector<at::Tensor> tensors = {each.tensor};
      works.push_back(group_.c10d::ProcessGroupGloo::recv(tensors, each.peer, kGlooMessageTag));
    }
    for (const BackendMessage& each : sends) {
      std::vector<at::Tensor> tensors = {each.tensor};
      works.push_back(group_.c10d::ProcessGroupGloo::send(tensors, each.peer, kGlooMessageTag));
    }
    for (const auto& work : works) {
      work->wait();
    }
  }

  void all_gather(const at::Tensor& whole, const at::Tensor& own) const {
    if (void* place = shard(whole, 0).data_ptr(); place != own.const_data_ptr()) {
      std::memcpy(place, own.const_data_ptr(), own.nbytes());
    }
    for (int step = 1; step < group_.getSize(); ++step) {
      pass(shard(whole, step - 1), shard(whole, step));
    }
  }

  // A shard's sum starts at the member after its owner, and goes once around the ring.
  void reduce_scatter(const at::Tensor& own, const at::Tensor& whole) const {
    const int64_t piece =
        std::min(own.numel(), kScatterPieceBytes / static_cast<int64_t>(own.element_size()));
    const at::Tensor scratch = at::empty({2, piece}, own.options());
    for (int64_t begin = 0; begin < own.numel(); begin += piece) {
      const int64_t size = std::min(piece, own.numel() - begin);
      const at::Tensor arrived = scratch[0].narrow(0, 0, size);
      at::Tensor sum = shard(whole, 1).narrow(0, begin, size);
      for (int step = 2; step <= group_.getSize(); ++step) {
        pass(sum, arrived);
        sum = step == group_.getSize() ? own.narrow(0, begin, size) : scratch[1].narrow(0, 0, size);
        add_serially(sum, arrived, shard(whole, step).narrow(0, begin, size));
      }
    }
  }

 private:
  int member_before(int distance) const {
    return (group_.getRank() + group_.getSize() - distance) % group_.getSize();
  }
  at::Tensor shard(const at::Tensor& whole, int distance) const {
    const int64_t size = whole.numel() / group_.getSize();
    return whole.narrow(0, member_before(distance) * size, size);
  }
  void pass(const at::Tensor& sent, const at::Tensor& received) const {
    transfer({BackendMessage{member_before(-1), sent}},
             {BackendMessage{member_before(1), received}});
  }

  c10d::ProcessGroupGloo& group_;
};

// For BackendGroup: at least two members, flat tensors, sums, and messages only in groups.
class GlooBackend final : public c10d::ProcessGroupGloo {
 public:
  using c10d::ProcessGroupGloo::ProcessGroupGloo;
  using Started = c10::intrusive_ptr<c10d::Work>;

  Started all_gather_single(at::Tensor& whole, at::Tensor& own,
                            const c10d::AllgatherOptions& /*options*/) override {
    return start([ring = GlooRing(*this), whole, own] { ring.all_gather(whole, own); });
  }
  Started reduce_scatter_single(at::Tensor& own, at::Tensor& whole,
                                const c10d::ReduceScatterOptions& /*options*/) override {
    return start([ring = GlooRing(*this), own, whole] { ring.reduce_scatter(own, whole); });
  }

  bool supportsCoalescing() const override { return true; }
  void startCoalescing() override {}
  Started send(std::vector<at::Tensor>& tensors, int peer, int /*tag*/) override {
    sends_.push_back({peer, tensors.at(0)});
    return {};
  }
  Started recv(std::vector<at::Tensor>& tensors, int peer, int /*tag*/) override {
    receives_.push_back({peer, tensors.at(0)});
    return {};
  }
  Started endCoalescing() override {
    return start([ring = GlooRing(*this), sends = std::exchange(sends_, {}),
                  receives = std::exchange(receives_, {})] { ring.transfer(sends, receives); });
  }

  // When a wait times out, Gloo closes all connections and fails their operations. This needs a
  // member that is still connected.
  void abort() override {
    std::vector<at::Tensor> tensors = {at::empty({1}, at::kByte)};
    for (int distance = 1; distance < getSize(); ++distance) {
      try {
        c10d::ProcessGroupGloo::recv(tensors, (getRank() + distance) % getSize(), kGlooUnusedTag)
            ->wait(std::chrono::milliseconds(1));
      } catch (const std::exception&) {
        continue;
      }
    }
  }

 private:
  Started start(std::function<void()> body) {
    auto task = c10::make_intrusive<GlooTask>(getContext(0), std::move(body));
    enqueue(task);
    return task;
  }

  std::vector<BackendMessage> sends_;
  std::vector<BackendMessage> receives_;
};

}  // namespace

std::shared_ptr<c10d::Backend> connect_gloo_backend(const GlooDevice& device,
                                                    const c10::intrusive_ptr<c10d::Store>& store,
                                                    const BackendPlace& place) {
  std::shared_ptr<c10d::Backend> backend;
  device->connect_group(place.num_members, [&](const GlooEndpoint::Device& own) {
    auto options = c10d::ProcessGroupGloo::Options::create(to_milliseconds(place.timeout_s));
    options->devices = {own};
    options->threads = 1;
    backend = std::make_shared<GlooBackend>(store, place.member, place.num_members, options);
  });
  return backend;
}

}  // namespace millrace
