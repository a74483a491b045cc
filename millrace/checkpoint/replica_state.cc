#include "millrace/checkpoint/replica_state.h"

#include <fmt/format.h>

#include <filesystem>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/checkpoint/safetensors.h"

namespace millrace {
namespace {

constexpr const char* kDescription = "replicas.json";

std::string path_of(const std::string& folder, const char* file) {
  return (std::filesystem::path(folder) / file).string();
}

}  // namespace

void write_replica_state(const std::string& folder, const ReplicaState& state) {
  Value root = Value::map();
  root.set("artifact", Value::of("replicas"));
  root.set("version", Value::of(1));
  root.set("layout", state.layout);
  Value& tensors = root.set("tensors", Value::list());
  for (const NamedTensor& item : state.tensors) {
    const at::Tensor tensor = item.tensor.contiguous();
    Value one = Value::map();
    one.set("name", Value::of(item.name));
    one.set("crc32", Value::of(static_cast<int64_t>(crc32_of(tensor.data_ptr(), tensor.nbytes()))));
    tensors.push(std::move(one));
  }
  write_file_atomically(path_of(folder, kReplicaTensorsFile), encode_safetensors(state.tensors));
  write_file_atomically(path_of(folder, kDescription), to_json(root) + "\n");
}

std::optional<ReplicaState> read_replica_state(const std::string& folder) {
  std::error_code failed;
  const std::string description = path_of(folder, kDescription);
  const std::string payload = path_of(folder, kReplicaTensorsFile);
  if (!std::filesystem::exists(description, failed)) {
    if (failed) {
      throw Error(ErrorCode::kBadFile, "cannot be accessed: " + failed.message())
          .in_file(description);
    }
    return std::nullopt;
  }
  const Document document = read_document(description);
  Reader reader(document);
  expect_artifact(reader, "replicas", 1);
  ReplicaState state;
  const Value* layout = reader.raw("layout");
  if (layout == nullptr) {
    throw reader.error("layout", "expected an object, found nothing");
  }
  state.layout = *layout;
  state.tensors = decode_safetensors(read_file(payload), payload);
  std::size_t number = 0;
  for (Reader& item : reader.objects("tensors")) {
    const std::string name = item.text("name");
    const int64_t crc32 = item.count("crc32", 0);
    item.finish();
    if (number >= state.tensors.size() || state.tensors[number].name != name ||
        crc32_of(state.tensors[number].tensor.data_ptr(), state.tensors[number].tensor.nbytes()) !=
            crc32) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("expected tensor {} with checksum {:08x} at index {}; the file is "
                              "damaged, use another checkpoint",
                              name, crc32, number))
          .in_file(payload);
    }
    ++number;
  }
  reader.finish();
  if (number != state.tensors.size()) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("holds {} tensors, but {} names {}; use another checkpoint",
                            state.tensors.size(), kDescription, number))
        .in_file(payload);
  }
  return state;
}

}  // namespace millrace
