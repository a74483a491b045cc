// The checks of `millrace doctor --self-test`: small training runs on a device, each compared with
// the same run on the CPU.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "millrace/comm/world.h"

namespace millrace {

struct SelfTestCheck {
  std::string name;
  // `device` is named as in [train]. Returns what it found, or throws. `world` is null, or has one
  // rank in each of `processes` processes, which all make this call. It may be aborted afterwards.
  std::function<std::string(const std::string& device, World* world)> run;
  int processes = 1;
  double timeout_s = 120;  // of that world
  bool needs_device = false;
  bool needs_python = false;  // such a check gets no world, and starts its own processes
};

const std::vector<SelfTestCheck>& self_test_checks();

// Why the check cannot run on that device of this machine; empty if it can. Throws as
// compute_device() does.
std::string why_skipped(const SelfTestCheck& check, const std::string& device);

}  // namespace millrace
