#include "millrace/comm/c10d/gloo_group.h"

#include <fmt/format.h>

#include <algorithm>
#include <csignal>
#include <thread>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <utility>
#include <vector>

namespace millrace {
namespace {

// `threads` run collectives; messages need none.
std::unique_ptr<c10d::ProcessGroupGloo> make_gloo_group(
    const GlooDevice& device, const c10::intrusive_ptr<c10d::Store>& store, int index, int size,
    std::chrono::milliseconds timeout, int threads) {
  auto options = c10d::ProcessGroupGloo::Options::create(timeout);
  options->devices = {device};
  options->threads = threads;
  return std::make_unique<c10d::ProcessGroupGloo>(store, index, size, options);
}

class GlooReduction final : public NativeReduction {
 public:
  explicit GlooReduction(std::unique_ptr<c10d::ProcessGroupGloo> group)
      : group_(std::move(group)) {}

  void all_reduce_sum(at::Tensor& tensor, double timeout_s) override {
    std::vector<at::Tensor> tensors = {tensor};
    try {
      group_->allreduce(tensors)->wait(to_milliseconds(timeout_s));
    } catch (const std::exception& error) {
      throw Error(ErrorCode::kPeerLost,
                  fmt::format("Gloo's all-reduce failed: {}", first_line_of(error)));
    }
  }

 private:
  std::unique_ptr<c10d::ProcessGroupGloo> group_;
};

}  // namespace

std::chrono::milliseconds to_milliseconds(double seconds) {
  return std::chrono::milliseconds(
      static_cast<int64_t>(std::min(seconds * 1e3, static_cast<double>(kGlooForever.count()))));
}

std::string first_line_of(const std::exception& error) {
  const std::string text = error.what();
  return text.substr(0, text.find('\n'));
}

GlooDevice make_gloo_device(const std::string& address) {
  // Gloo writes without MSG_NOSIGNAL, so a lost peer would kill this process too.
  struct sigaction action = {};
  if (::sigaction(SIGPIPE, nullptr, &action) == 0 && action.sa_handler == SIG_DFL) {
    std::signal(SIGPIPE, SIG_IGN);
  }
  try {
    return c10d::ProcessGroupGloo::createDeviceForHostname(address);
  } catch (const std::exception& error) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("Gloo cannot listen at {}: {}; name an interface in GLOO_SOCKET_IFNAME",
                            address, first_line_of(error)));
  }
}

std::future<GlooPair> connect_gloo_pair(GlooDevice device, c10::intrusive_ptr<c10d::Store> store,
                                        int index) {
  std::promise<GlooPair> promise;
  std::future<GlooPair> future = promise.get_future();
  std::thread([promise = std::move(promise), device = std::move(device), store = std::move(store),
               index]() mutable {
    const auto connect = [&](const std::string& direction) {
      return make_gloo_group(device, c10::make_intrusive<c10d::PrefixStore>(direction, store),
                             index, 2, kGlooForever, 0);
    };
    try {
      GlooPair pair{connect("upward"), connect("downward"), 1 - index};
      if (index == 1) {
        std::swap(pair.outgoing, pair.incoming);
      }
      promise.set_value(std::move(pair));
    } catch (...) {
      promise.set_exception(std::current_exception());
    }
  }).detach();
  return future;
}

std::unique_ptr<NativeReduction> make_gloo_reduction(const GlooDevice& device,
                                                     const c10::intrusive_ptr<c10d::Store>& store,
                                                     int index, int size, double timeout_s) {
  try {
    return std::make_unique<GlooReduction>(
        make_gloo_group(device, store, index, size, to_milliseconds(timeout_s), 1));
  } catch (const std::exception& error) {
    throw Error(ErrorCode::kPeerLost,
                fmt::format("the {} processes of Gloo's all-reduce could not connect: {}", size,
                            first_line_of(error)));
  }
}

}  // namespace millrace
