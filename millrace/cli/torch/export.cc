// millrace export
#include <fmt/format.h>

#include <filesystem>

#include "millrace/api/saved_run.h"
#include "millrace/base/text.h"
#include "millrace/cli/torch/commands.h"

namespace millrace::cli {

int run_export(const ExportArgs& args, Output& output) {
  const std::string path = args.output.empty()
                               ? (std::filesystem::path(args.dir) / "model.safetensors").string()
                               : args.output;
  const auto [checkpoint, step, files] = export_checkpoint(args.dir, path, args.max_shard_bytes);

  Value answer = Value::map();
  answer.set("path", Value::of(files.path));
  answer.set("checkpoint", Value::of(checkpoint));
  answer.set("step", Value::of(step));
  answer.set("tensors", Value::of(files.tensors));
  answer.set("file_bytes", Value::of(files.bytes));
  answer.set("shards", Value::of(files.shards));
  output.document(answer);
  const std::string shards =
      files.shards == 0 ? ""
                        : fmt::format(" in {} shard{}", files.shards, files.shards > 1 ? "s" : "");
  output.text(fmt::format("wrote {}: {} tensors{}, {}, from {} at step {}\n", files.path,
                          files.tensors, shards, format_bytes(static_cast<double>(files.bytes)),
                          checkpoint, step));
  return 0;
}

}  // namespace millrace::cli
