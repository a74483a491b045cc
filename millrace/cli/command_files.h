// The files that each command reads and writes, checked before the command does any work.
// `predict` and `export` check their own, because a checkpoint determines them.
#pragma once

#include <string>
#include <vector>

#include "millrace/cli/common/options.h"
#include "millrace/core/report/input_files.h"
#include "millrace/core/report/output.h"

namespace millrace::cli {

struct OutputFile {
  std::string path;  // empty: not written
  std::string content = "JSON";
  std::vector<std::string> suffixes = {".json"};
};

// `form` is svg, html or text.
OutputFile drawing_file(const std::string& path, const std::string& form);

// Adds a run configuration, and the files that it names once `settings` are applied.
InputFiles& add_config(InputFiles& inputs, const std::string& path,
                       const std::vector<std::string>& settings);

// Both throw Error(kBadFile) if nothing is at `path`.
void check_exists(const std::string& path, const char* expected);
void check_run_exists(const std::string& path);

// Throws Error(kInvalidArgument) if an output would overwrite an input or another output. Warns of
// an output whose name suggests another format.
void check_outputs(const Options& options, Output& output);

}  // namespace millrace::cli
