// Defaults that have changed since a release. A run from such a release keeps the ones it had.
#pragma once

#include "millrace/core/checkpoint.h"
#include "millrace/core/run_config.h"

namespace millrace {

// A checkpoint of an earlier release, and any that continues from one, was trained under other
// defaults of [data]. Sets those, unless `config` has its own.
void inherit_data_options(const CheckpointManifest& checkpoint, RunConfig& config);

// Sets the boundary codec's omitted options, so that the run records them. `checkpoint` is null for
// a new run.
void set_codec_defaults(const CheckpointManifest* checkpoint, ParallelConfig& config);

// Removes the codec options that `checkpoint` used without recording them, so that its plan holds.
void omit_inherited_defaults(const CheckpointManifest& checkpoint, RunIdentity& identity);

}  // namespace millrace
