// A pair of process groups for the messages between two processes.
#pragma once

#include <chrono>
#include <exception>
#include <future>
#include <memory>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/ProcessGroupGloo.hpp>

#include "millrace/base/error.h"
#include "millrace/comm/c10d/gloo_endpoint.h"
#include "millrace/comm/tls_session.h"

namespace millrace {

using GlooDevice = std::shared_ptr<GlooEndpoint>;

// Deadlines belong to those who wait for messages. Gloo must have none of its own: one that passes
// closes all its connections.
inline constexpr std::chrono::milliseconds kGlooForever = std::chrono::hours(24 * 365);

std::chrono::milliseconds to_milliseconds(double seconds);  // at most kGlooForever
std::string first_line_of(const std::exception& error);     // c10d appends a stack trace

// A connection for each direction. On one for both, Gloo's word that a message is wanted would
// stand in line behind a payload that goes the same way, and two that send each other much would
// take turns.
struct GlooPair {
  std::unique_ptr<c10d::ProcessGroupGloo> outgoing;
  std::unique_ptr<c10d::ProcessGroupGloo> incoming;
  int other = 0;  // the other process's rank in both
  // Their TLS sessions, if the processes are on different hosts.
  std::optional<TlsSession> sealer{};
  std::optional<TlsSession> opener{};
};

struct PairSealing {
  std::string secret;
  std::string host;  // two processes with the same text need no encryption
};

// Connects two processes, which both call this with the same store, as `index` 0 and 1. Gloo cannot
// be interrupted while it connects, so this runs on a thread that owns all it uses: the future may
// be dropped at any time.
std::future<GlooPair> connect_gloo_pair(GlooDevice device, c10::intrusive_ptr<c10d::Store> store,
                                        int index, std::optional<PairSealing> sealing = {});

}  // namespace millrace
