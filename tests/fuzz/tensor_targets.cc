// The parsers that need libtorch: safetensors files, their index, the manifests of converted
// models, and a script's commands to a worker.
#include <ATen/ops/ones.h>

#include <cmath>

#include "millrace/base/document.h"
#include "millrace/base/text.h"
#include "millrace/hosts/remote/tensor_store.h"
#include "millrace/model/convert/converted.h"
#include "millrace/runtime/checkpoint/safetensors.h"
#include "millrace/runtime/checkpoint/safetensors_index.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

void decode_and_count(const std::string& content) {
  std::size_t bytes = 0;
  for (const NamedTensor& named : decode_safetensors(content, "fuzz.safetensors")) {
    bytes += named.tensor.nbytes();
  }
  MILLRACE_CHECK(bytes < content.size());
}

// A mutation that changes the header's length would end at the length field. An input that starts
// with the header therefore gets a field that fits: the header reaches to the last brace.
void parse_safetensors(const std::string& input) {
  if (!input.starts_with("{\"")) {
    decode_and_count(input);
    return;
  }
  const uint64_t length = input.rfind('}') + 1;
  decode_and_count(std::string(reinterpret_cast<const char*>(&length), sizeof(length)) + input);
}

std::vector<std::string> safetensors_seeds() {
  return {encode_safetensors({{"a", "", at::ones({2, 3})}, {"b", "", at::ones({}, at::kLong)}},
                             {{"format", "pt"}}),
          R"({"a":{"dtype":"U8","shape":[2,2],"data_offsets":[0,4]},"__metadata__":{"k":"v"},)"
          R"("b":{"dtype":"F32","shape":[0,7],"data_offsets":[4,4]},)"
          R"("c":{"dtype":"BF16","shape":[],"data_offsets":[4,6]}}123456)"};
}

void parse_safetensors_index(const std::string& input) {
  for (const auto& [name, file] : weight_map_from(parse_json(input, "index.json"))) {
    MILLRACE_CHECK(!file.starts_with('/') && ("/" + file + "/").find("/../") == std::string::npos);
  }
}

std::vector<std::string> safetensors_index_seeds() {
  return {R"({"metadata": {"total_size": 8}, "weight_map": {"a.weight": "model-1.safetensors", )"
          R"("b": "shards/2.safetensors"}})"};
}

// Loads the model and does not run it: the kernels that its graphs call are libtorch's.
void parse_model_folder(const std::string& input) {
  static const StateDict weights = {
      {"w", at::ones({2})}, {"b", at::ones({})}, {"c", at::ones({1})}};
  const Model model = converted_model(parse_json(input, "model.json"), weights);
  MILLRACE_CHECK(model.input.sample_elements() >= 0);
  for (const LayerPtr& layer : model.layers) {
    MILLRACE_CHECK(std::isfinite(layer->forward_flops({})));
    for (const TensorSpec& output : layer->outputs({})) {
      MILLRACE_CHECK(std::abs(static_cast<double>(output.sample_bytes())) < 1e14);
    }
  }
  public_state(model, weights);
}

std::vector<std::string> model_folder_seeds() {
  const std::string manifest =
      R"({"artifact": "model", "version": 1, "name": "m", "dtype": "float32",
    "purpose": "train", "example": {"T": 2}, "whole_batch": "",
    "inputs": [{"name": "x", "dtype": "float32", "shape": ["B", "T", 2]}],
    "guards": [{"holds": ["le", "T", 3], "text": "T <= 3"}],
    "tensors": [
      {"name": "w", "kind": "parameter", "dtype": "float32", "shape": [2], "state_names": ["w"]},
      {"name": "b", "kind": "buffer", "dtype": "float32", "shape": [], "state_names": ["b"]},
      {"name": "c", "kind": "constant", "dtype": "float32", "shape": [1], "state_names": []}],
    "statistics": {"outputs": ["s"], "nodes": [
      {"op": "aten::sum", "args": [{"value": "input.0"}, {"dtype": "float32"}], "outputs": ["s"]}]},
    "layers": [
      {"name": "a", "parameters": ["w"], "buffers": ["b"], "flops": ["truediv", ["pow", "T", 2], 1],
       "outputs": [{"dtype": "float32", "shape": ["B", ["floordiv", "T", 1], 2], "gradient": true}],
       "forward": {"outputs": ["y", "tensor.b"], "nodes": [
         {"op": "aten::mul.Tensor", "args": [{"value": "input.0"}, {"value": "tensor.w"}], "outputs": ["y"]}]},
       "input_gradient": {"outputs": [], "nodes": []},
       "weight_gradient": {"outputs": ["d"], "nodes": [
         {"op": "aten::sum.dim_IntList", "args": [{"value": "gradient.0"}, [0, 1], false], "outputs": ["d"]}]}},
      {"name": "z", "parameters": ["w"], "buffers": [],
       "outputs": [{"dtype": "float32", "shape": [], "gradient": true}],
       "forward": {"outputs": ["l"], "nodes": [
         {"op": "aten::clamp", "args": [{"value": "previous.0"}, null, {"float": "inf"}], "outputs": ["p"]},
         {"op": "aten::div.Tensor", "args": [{"value": "p"}, {"size": ["mul", "N", "T"]}], "outputs": ["l"]}]},
       "input_gradient": {"outputs": ["gradient.0"], "nodes": []},
       "weight_gradient": {"outputs": [null], "nodes": []}}]})";
  return {to_json(parse_json(manifest, "model.json").root, -1)};
}

// An input that starts with the header gets a length field that fits, as a safetensors file does.
// Reading a tensor that was accepted must stay inside its storage.
void parse_worker_commands(const std::string& input) {
  const auto length = static_cast<uint32_t>(input.rfind('}') + 1);
  const std::string field(reinterpret_cast<const char*>(&length), sizeof(length));
  const std::string message = input.starts_with("{\"") ? field + input : input;
  constexpr int64_t kMostBytes = 1 << 16;
  remote::TensorStore store;
  std::string payload;
  for (const remote::Command& command : remote::read_commands(message).commands) {
    if (const auto* write = std::get_if<remote::WriteBytes>(&command)) {
      if (write->size <= kMostBytes) {
        store.write(*write, at::kCPU);
      }
    } else if (const auto* read = std::get_if<remote::ReadBytes>(&command)) {
      store.read({*read}, payload);
    } else if (const auto* rejected = std::get_if<remote::RejectedOperator>(&command)) {
      std::rethrow_exception(rejected->failure);
    } else if (const auto* call = std::get_if<remote::RunOperator>(&command)) {
      for (const remote::TensorRef& ref : call->inputs) {
        const at::Tensor tensor = store.view(ref);
        MILLRACE_CHECK(tensor.numel() > kMostBytes || tensor.clone().sizes() == tensor.sizes());
      }
    }
  }
}

std::vector<std::string> worker_command_seeds() {
  const std::string start = R"({"number":1,"generation":0,"reply":true,"commands":[)";
  const std::string ref = R"([1,"int16",1,[1,2],[2,1]])";
  const std::string checksum = R"("checksum":")" + std::string(64, 'a') + "\"";
  return {start + R"({"do":"write","storage":1,"device":0,"size":8,"offset":2,"bytes":4},)" +
              R"({"do":"op","op":"aten::add.Tensor","args":[{"value":"0"},{"float":"inf"},1],)" +
              R"("in":[)" + ref + R"(],"out":[)" + ref + ",null]}," +
              R"({"do":"read","storage":1,"offset":0,"count":8},)" +
              R"({"do":"forget","numbers":[1,-2]},{"do":"exit"}]}abcd)",
          start + R"({"do":"open","storage":1,"size":8,)" + checksum + "}," +
              R"({"do":"cache","storage":1,)" + checksum + "}," +
              R"({"do":"load","program":2,"bytes":2,"differentiated":[1],"ranks":[0,16],)" +
              R"("tensors":["w"],"config":"","plan":{"schedule":"1f1b-placed","stages":[)" +
              R"({"layers":["a"],"ranks":[0]},{"layers":["b"],"ranks":[1]}]}},)" +
              R"({"do":"map","storage":4,"process":1,"descriptor":9,"copies":true},)" +
              R"({"do":"call","call":3,"program":2,"sizes":[1,1],"seed":0,)" + R"("inputs":[)" +
              ref + R"(],"tensors":{"w":)" + ref + "}}," +
              R"({"do":"run","call":3,"phase":2,"into":4,"gradients":[[null,)" + ref + "]]}]}ab",
          start + R"({"do":"load","program":2,"bytes":0,"differentiated":[],"ranks":[0,16],)" +
              R"("tensors":["w"],"config":"","shared":[["w",0,[0,1],0,1]],"plan":{)" +
              R"("schedule":"gpipe-placed","stages":[{"layers":["a"],"ranks":[0,1]}],)" +
              R"("microbatch_sizes":[3,1],"weight_owners":[0],"pending_calls":1}},)" +
              R"({"do":"call","call":3,"program":2,"sizes":[3,1],"seed":0,"inputs":[],)" +
              R"("tensors":{},"sends_weights":true,"is_timed":true,"pending":1},)" +
              R"({"do":"run","call":3,"phase":0,"gradients":[],"keeps_gradients":true},)" +
              R"({"do":"accumulate","sum":5,"call":3,"scale":0.5,"gradients":[[)" + ref + "]]}," +
              R"({"do":"exchange","sum":5},{"do":"take","sum":5}]})"};
}

}  // namespace

std::vector<FuzzTarget> tensor_targets() {
  return {{"safetensors", parse_safetensors, safetensors_seeds,
           split("BOOL I8 I16 I32 I64 F16 F64", ' ')},
          {"safetensors_index", parse_safetensors_index, safetensors_index_seeds,
           split("../ /.. // ./ \\u0000", ' ')},
          {"worker_commands", parse_worker_commands, worker_command_seeds,
           split("uint8 bool complex128 aten::mul_.Scalar aten::_foreach_add_.List aten::from_file "
                 "size size_of dtype device cpu 281474976710656",
                 ' ')},
          {"model_folder", parse_model_folder, model_folder_seeds,
           split("evaluate predict int64 bool add min max mod floor not key statistic.0 tensor.c "
                 "device cpu layout memory_format aten::view aten::cat aten::max_pool2d "
                 "millrace::uniform",
                 ' ')}};
}

}  // namespace millrace::testing
