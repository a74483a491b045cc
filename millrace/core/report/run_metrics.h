// RunMetrics: the metrics.jsonl of a run folder: one JSON object a line, the same lines that `train
// --json` prints.
#pragma once

#include <cstdint>
#include <functional>
#include <string>

#include "millrace/base/document.h"
#include "millrace/core/events.h"

namespace millrace {

// {"event": "step", "step", "epoch", "loss", "samples_per_s", ...} and kin.
Value to_value(const StepEvent& event);
Value to_value(const EvalEvent& event);
Value to_value(const CheckpointEvent& event);
Value to_value(const RecoveryEvent& event);
Value to_value(const DoneEvent& event);
Value note_value(const std::string& text);

// Takes metrics.jsonl back to a checkpoint: keeps the lines up to `step` and every `recovery`;
// drops those of later steps (a run that was killed had gone on after it), every `done`, and a torn
// last line. The file is replaced atomically. Returns the last step that it held before; 0 if it
// held none or does not exist. Throws kNoSpace or kBadFile.
int64_t rewind_metrics(const std::string& path, int64_t step);

// Appends to `path`. Each line is flushed, so that a killed run's file holds all steps that were
// reported. A RecoveryEvent first rewinds the file to its step. `reword`, if set, changes the text
// of notes. Throws kNoSpace or kBadFile.
Callback write_metrics(const std::string& path,
                       const std::function<std::string(const std::string&)>& reword = {});

}  // namespace millrace
