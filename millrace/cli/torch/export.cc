// millrace export
#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <functional>

#include "millrace/api/saved_run.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/checkpoint/safetensors.h"
#include "millrace/cli/torch/commands.h"

namespace millrace::cli {

int run_export(const ExportArgs& args, Output& output) {
  const SavedWeights weights = read_weights(args.dir);
  std::vector<NamedTensor> tensors;
  for (const auto& [name, tensor] : weights.tensors) {
    tensors.push_back({name, "", tensor});
  }
  // Widest dtype first, so that every tensor is aligned for readers that map the file.
  std::ranges::stable_sort(tensors, std::greater<>(),
                           [](const NamedTensor& item) { return item.tensor.element_size(); });
  const std::string file = args.output.empty()
                               ? (std::filesystem::path(args.dir) / "model.safetensors").string()
                               : args.output;
  const std::string content = encode_safetensors(tensors, {{"format", "pt"}});
  write_file_atomically(file, content);

  Value answer = Value::map();
  answer.set("path", Value::of(file));
  answer.set("checkpoint", Value::of(weights.checkpoint));
  answer.set("step", Value::of(weights.step));
  answer.set("tensors", Value::of(static_cast<int64_t>(tensors.size())));
  answer.set("file_bytes", Value::of(static_cast<int64_t>(content.size())));
  output.document(answer);
  output.text(fmt::format("wrote {}: {} tensors, {}, from {} at step {}\n", file, tensors.size(),
                          format_bytes(static_cast<double>(content.size())), weights.checkpoint,
                          weights.step));
  return 0;
}

}  // namespace millrace::cli
