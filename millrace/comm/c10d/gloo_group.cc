#include "millrace/comm/c10d/gloo_group.h"

#include <fmt/format.h>

#include <algorithm>
#include <csignal>
#include <thread>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <utility>

#include "millrace/comm/c10d/gloo_port.h"

namespace millrace {
namespace {

std::unique_ptr<c10d::ProcessGroupGloo> connect_direction(
    const GlooDevice& device, const c10::intrusive_ptr<c10d::Store>& store, int index) {
  auto options = c10d::ProcessGroupGloo::Options::create(kGlooForever);
  options->devices = {device};
  options->threads = 0;  // only collectives need any
  return std::make_unique<c10d::ProcessGroupGloo>(store, index, 2, options);
}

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
  GlooDevice device;
  try {
    device = c10d::ProcessGroupGloo::createDeviceForHostname(address);
  } catch (const std::exception& error) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("Gloo cannot listen at {}: {}; name an interface in GLOO_SOCKET_IFNAME",
                            address, first_line_of(error)));
  }
  if (const std::optional<PortRange> range = allowed_ports()) {
    move_to_port(device, *range);
  }
  return device;
}

std::future<GlooPair> connect_gloo_pair(GlooDevice device, c10::intrusive_ptr<c10d::Store> store,
                                        int index) {
  std::promise<GlooPair> promise;
  std::future<GlooPair> future = promise.get_future();
  std::thread([promise = std::move(promise), device = std::move(device), store = std::move(store),
               index]() mutable {
    const auto connect = [&](const std::string& direction) {
      return connect_direction(device, c10::make_intrusive<c10d::PrefixStore>(direction, store),
                               index);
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

}  // namespace millrace
