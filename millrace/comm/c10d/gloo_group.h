// Gloo's device, and a pair of process groups for the messages between two processes.
#pragma once

#include <chrono>
#include <exception>
#include <future>
#include <memory>
#include <string>
#include <torch/csrc/distributed/c10d/ProcessGroupGloo.hpp>

#include "millrace/base/error.h"

namespace millrace {

using GlooDevice = std::shared_ptr<::gloo::transport::Device>;

// Deadlines belong to those who wait for messages. Gloo must have none of its own: one that passes
// closes all its connections.
inline constexpr std::chrono::milliseconds kGlooForever = std::chrono::hours(24 * 365);

std::chrono::milliseconds to_milliseconds(double seconds);  // at most kGlooForever
std::string first_line_of(const std::exception& error);     // c10d appends a stack trace

// Listens at `address`. Throws kInvalidArgument.
GlooDevice make_gloo_device(const std::string& address);

// A connection for each direction. On one for both, Gloo's word that a message is wanted would
// stand in line behind a payload that goes the same way, and two that send each other much would
// take turns.
struct GlooPair {
  std::unique_ptr<c10d::ProcessGroupGloo> outgoing;
  std::unique_ptr<c10d::ProcessGroupGloo> incoming;
  int other = 0;  // the other process's rank in both
};

// Connects two processes, which both call this with the same store, as `index` 0 and 1. Gloo cannot
// be interrupted while it connects, so this runs on a thread that owns all it uses: the future may
// be dropped at any time.
std::future<GlooPair> connect_gloo_pair(GlooDevice device, c10::intrusive_ptr<c10d::Store> store,
                                        int index);

}  // namespace millrace
