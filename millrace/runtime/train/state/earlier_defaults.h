// Defaults that have changed since a release. A run from such a release keeps the ones it had.
#pragma once

#include <functional>

#include "millrace/core/checkpoint.h"
#include "millrace/core/run_config.h"

namespace millrace {

// A checkpoint of an earlier release, and any that continues from one, was trained under other
// defaults of [data]. Sets those, unless `config` has its own.
void inherit_data_options(const CheckpointManifest& checkpoint, RunConfig& config);

// Calls `load`, which reads the data of `config`. An earlier release chose among four encodings and
// recorded none. If such a run's tables are not UTF-8, `config` gets the first that reads them, and
// the caller's comparison with the checkpoint's fingerprint confirms it.
void load_in_stored_encoding(const CheckpointManifest& checkpoint, RunConfig& config,
                             const std::function<void()>& load);

// Sets the boundary codec's omitted options, so that the run records them. `checkpoint` is null for
// a new run.
void set_codec_defaults(const CheckpointManifest* checkpoint, ParallelConfig& config);

// Removes the options that `checkpoint` used without recording them, so that its plan holds.
void omit_inherited_defaults(const CheckpointManifest& checkpoint, RunIdentity& identity);

}  // namespace millrace
