// Timeout: how long a rank waits for another.
#pragma once

namespace millrace {

inline constexpr double kDefaultTimeoutS = 60;

struct Timeout {
  // A number of seconds converts to a fixed limit.
  constexpr Timeout(double limit_s, bool follows = false)
      : seconds(limit_s), follows_progress(follows) {}

  double seconds;
  // Whether `seconds` count from the last progress of any rank, instead of the start of the wait.
  // Joining and heartbeats have a fixed limit either way.
  bool follows_progress;
};

}  // namespace millrace
