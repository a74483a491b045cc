// Optimizer settings that the caller has changed during a run.
#pragma once

#include <array>
#include <optional>
#include <string>
#include <vector>

#include "millrace/core/run_config.h"

namespace millrace {

// The numbers that can change between steps.
inline constexpr std::array kStepSettings = {
    &OptimizerSettings::lr,    &OptimizerSettings::momentum, &OptimizerSettings::weight_decay,
    &OptimizerSettings::beta1, &OptimizerSettings::beta2,    &OptimizerSettings::epsilon,
    &OptimizerSettings::alpha};

struct StepOverrides {
  std::optional<double> lr{};               // replaces [train] lr
  std::vector<OptimizerSettings> groups{};  // unless empty, replace those that come with a batch
  bool operator==(const StepOverrides&) const = default;
};

// Exact, and without spaces. Decoding throws Error(kBadFile).
std::string encode_overrides(const StepOverrides& overrides);
StepOverrides decode_overrides(const std::string& text);

}  // namespace millrace
