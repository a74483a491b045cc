#include "millrace/runtime/checkpoint/safetensors_index.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <system_error>
#include <vector>

#include "millrace/base/paths.h"
#include "millrace/base/text.h"
#include "millrace/model/mapped_tensor.h"
#include "millrace/runtime/checkpoint/safetensors.h"

namespace millrace {
namespace {

bool stays_in_folder(const std::string& name) {
  const std::filesystem::path path(name);
  return !name.empty() && name.find('\0') == std::string::npos && path.is_relative() &&
         std::ranges::none_of(path, [](const std::filesystem::path& part) { return part == ".."; });
}

// Transformers' own names come first, in its order.
std::string weights_in_folder(const std::filesystem::path& folder) {
  std::error_code ignored;
  for (const char* name : {"model.safetensors", "model.safetensors.index.json"}) {
    if (std::filesystem::exists(folder / name, ignored)) {
      return folder / name;
    }
  }
  for (const char* suffix : {".safetensors.index.json", ".safetensors"}) {
    std::vector<std::string> names;
    for (const auto& entry : std::filesystem::directory_iterator(folder, ignored)) {
      const std::string name = entry.path().filename();
      if (has_suffix(name, suffix) && !name.starts_with('.')) {
        names.push_back(name);
      }
    }
    if (names.size() == 1) {
      return folder / names.front();
    }
    if (names.size() > 1) {
      std::ranges::sort(names);
      throw Error(
          ErrorCode::kBadFile,
          fmt::format("the folder holds {} files such as {}; name one file, or the index of "
                      "the shards",
                      names.size(), names.front()))
          .in_file(folder);
    }
  }
  throw Error(ErrorCode::kBadFile,
              "the folder holds no safetensors file; convert other formats, such as "
              "pytorch_model.bin, with save_pretrained or safetensors.torch.save_file")
      .in_file(folder);
}

StateDict map_safetensors_file(const std::string& path) {
  const SafetensorsFile header(path);
  const MappedFile file(path);
  StateDict tensors;
  for (const StoredTensor& stored : header.tensors()) {
    tensors[stored.name] = file.tensor(stored.begin, stored.shape, stored.dtype);
  }
  return tensors;
}

StateDict map_indexed_shards(const std::filesystem::path& index) {
  std::map<std::string, StateDict> shards;
  StateDict tensors;
  for (const auto& [name, file] : weight_map_from(read_document(index))) {
    if (!shards.contains(file)) {
      shards[file] = map_safetensors_file(index.parent_path() / file);
    }
    const auto found = shards[file].find(name);
    if (found == shards[file].end()) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("{} has no tensor {}; the index belongs to other files, so copy or "
                              "save the weights again",
                              in_quotes(file), in_quotes(name)))
          .in_file(index);
    }
    tensors[name] = found->second;
  }
  return tensors;
}

}  // namespace

std::map<std::string, std::string> weight_map_from(const Document& index) {
  const Value* entries = index.root.find("weight_map");
  if (entries == nullptr || entries->kind != Value::Kind::kObject) {
    throw Error(ErrorCode::kBadFile,
                "expected a table from tensor names to files, as in model.safetensors.index.json")
        .in_file(index.file)
        .at_key("weight_map");
  }
  std::map<std::string, std::string> files;
  for (const auto& [name, file] : entries->object) {
    if (file.kind != Value::Kind::kString || !stays_in_folder(file.string)) {
      throw Error(
          ErrorCode::kBadFile,
          fmt::format("expected the name of a file in this folder for tensor {}", in_quotes(name)))
          .in_file(index.file)
          .at_key("weight_map");
    }
    files[name] = file.string;
  }
  return files;
}

StateDict map_weights(const std::string& path) {
  std::error_code ignored;
  const std::string file =
      std::filesystem::is_directory(path, ignored) ? weights_in_folder(path) : path;
  return has_suffix(file, ".json") ? map_indexed_shards(file) : map_safetensors_file(file);
}

}  // namespace millrace
