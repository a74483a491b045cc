#include "millrace/comm/c10d/gloo_group.h"

#include <fmt/format.h>

#include <algorithm>
#include <thread>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <utility>

namespace millrace {
namespace {

std::unique_ptr<c10d::ProcessGroupGloo> connect_direction(
    const GlooDevice& device, const c10::intrusive_ptr<c10d::Store>& store, int index) {
  std::unique_ptr<c10d::ProcessGroupGloo> group;
  device->connect_group(2, [&](const GlooEndpoint::Device& own) {
    auto options = c10d::ProcessGroupGloo::Options::create(kGlooForever);
    options->devices = {own};
    options->threads = 0;  // only collectives need any
    group = std::make_unique<c10d::ProcessGroupGloo>(store, index, 2, options);
  });
  return group;
}

// Makes a session for each direction. The handshakes pass through the store, which is
// authenticated and serves this pair alone, so no session can be redirected to another pair.
void secure_pair(GlooPair& pair, c10d::Store& store, const PairSealing& sealing) {
  const auto exchange = [&](const char* name, const std::string& own) {
    store.set(fmt::format("{} {}", name, 1 - pair.other), own);
    return store.get_to_str(fmt::format("{} {}", name, pair.other));
  };
  if (exchange("host", sealing.host) == sealing.host) {
    return;
  }
  const auto pass = [&](const char* name, TlsSession& from, TlsSession& to) {
    const std::string records = exchange(name, from.take_output());
    to.set_input(records);
    return to.shake_hands();
  };
  TlsSession& client = pair.sealer.emplace(TlsSession::Role::kClient, sealing.secret);
  TlsSession& server = pair.opener.emplace(TlsSession::Role::kServer, sealing.secret);
  pass("hello", client, server);
  const bool is_established = pass("answer", server, client) && pass("finished", client, server);
  MILLRACE_CHECK(is_established);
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

std::future<GlooPair> connect_gloo_pair(GlooDevice device, c10::intrusive_ptr<c10d::Store> store,
                                        int index, std::optional<PairSealing> sealing) {
  std::promise<GlooPair> promise;
  std::future<GlooPair> future = promise.get_future();
  std::thread([promise = std::move(promise), device = std::move(device), store = std::move(store),
               index, sealing = std::move(sealing)]() mutable {
    const auto connect = [&](const std::string& direction) {
      return connect_direction(device, c10::make_intrusive<c10d::PrefixStore>(direction, store),
                               index);
    };
    try {
      GlooPair pair{connect("upward"), connect("downward"), 1 - index};
      if (index == 1) {
        std::swap(pair.outgoing, pair.incoming);
      }
      if (sealing) {
        secure_pair(pair, *store, *sealing);
      }
      promise.set_value(std::move(pair));
    } catch (...) {
      promise.set_exception(std::current_exception());
    }
  }).detach();
  return future;
}

}  // namespace millrace
