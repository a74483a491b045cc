// millrace export
#include <fmt/format.h>

#include <filesystem>

#include "millrace/api/saved_run.h"
#include "millrace/base/counted.h"
#include "millrace/base/text.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/cli/torch/warnings.h"

namespace millrace::cli {

int run_export(const ExportArgs& args, Output& output) {
  const std::string path = args.output.empty()
                               ? (std::filesystem::path(args.dir) / "model.safetensors").string()
                               : args.output;
  std::vector<std::string> notes;
  const auto [checkpoint, step, files] =
      export_checkpoint(args.dir, path, args.max_shard_bytes, &notes);
  Warnings warnings(output);
  warnings.add(notes);
  warnings.check_name(path, files.shards == 0 ? "safetensors" : "a folder of safetensors files",
                      {".safetensors"});

  Value answer = Value::map();
  answer.set("path", Value::of(files.path));
  answer.set("checkpoint", Value::of(checkpoint));
  answer.set("step", Value::of(step));
  answer.set("tensors", Value::of(files.tensors));
  answer.set("file_bytes", Value::of(files.bytes));
  answer.set("shards", Value::of(files.shards));
  warnings.add_to(answer);
  output.document(answer);
  const std::string shards = files.shards == 0 ? "" : " in " + counted(files.shards, "shard");
  output.text(fmt::format("wrote {}: {}{}, {}, from {} at step {}\n", files.path,
                          counted(files.tensors, "tensor"), shards,
                          format_bytes(static_cast<double>(files.bytes)), checkpoint, step));
  return 0;
}

}  // namespace millrace::cli
