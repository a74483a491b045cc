// Lineage: tells whether one checkpoint is an earlier state of another's run.
//
// Every start of a run draws a random name. A lineage lists the starts that led to a checkpoint,
// each earlier one with the step from which the next resumed: "5f0c61d2:200 91ab07e4".
#pragma once

#include <cstdint>
#include <string>

#include "millrace/core/checkpoint.h"

namespace millrace {

inline constexpr const char* kLineageKey = "run.lineage";  // in the manifest's identity

// That of a new run.
std::string new_lineage();
// That of a run that resumes from this checkpoint.
std::string lineage_after(const CheckpointManifest& resumed);
// Empty for a checkpoint of an earlier release.
std::string lineage_of(const CheckpointManifest& manifest);

// Whether the run that wrote the later checkpoint went through the earlier one's state.
bool leads_to(const std::string& earlier, int64_t earlier_step, const std::string& later,
              int64_t later_step);

}  // namespace millrace
