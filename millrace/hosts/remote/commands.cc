#include "millrace/hosts/remote/commands.h"

#include <c10/util/safe_numerics.h>

#include <algorithm>
#include <cstring>
#include <functional>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/hosts/remote/weight_cache.h"
#include "millrace/model/convert/graph_reader.h"
#include "millrace/model/layer.h"

namespace millrace::remote {
namespace {

constexpr int64_t kMostBytes = int64_t{1} << 48U;
constexpr int64_t kMostDevices = 1024;

[[noreturn]] void reject_message(const std::string& what) {
  throw Error(ErrorCode::kInvalidArgument, "a message from the script has " + what);
}

const std::vector<Value>& items_of(const Value* list) {
  if (list == nullptr || list->kind != Value::Kind::kArray) {
    reject_message("no list where one belongs");
  }
  return list->array;
}

int64_t size_in(const Value& value) {
  if (value.kind != Value::Kind::kInteger || value.integer < 0 || value.integer > kMostBytes) {
    reject_message("a size that is out of range");
  }
  return value.integer;
}

int64_t size_at(Reader& reader, const char* key) { return size_in(Value::of(reader.integer(key))); }

int64_t bounded_product(int64_t left, int64_t right) {
  int64_t product = 0;
  if (c10::mul_overflows(left, right, &product) || product > kMostBytes) {
    reject_message("a tensor that is too large");
  }
  return product;
}

TensorRef read_ref(const Value& value) {
  const std::vector<Value>& fields = items_of(&value);
  const std::optional<at::ScalarType> dtype =
      fields.size() == 5 ? find_dtype(fields[1].string) : std::nullopt;
  if (!dtype || fields[0].kind != Value::Kind::kInteger ||
      items_of(&fields[3]).size() != items_of(&fields[4]).size()) {
    reject_message("a malformed tensor");
  }
  TensorRef ref{fields[0].integer, *dtype, size_in(fields[2])};
  int64_t elements = 1;
  int64_t last = ref.offset;
  for (std::size_t dim = 0; dim < fields[3].array.size(); ++dim) {
    ref.sizes.push_back(size_in(fields[3].array[dim]));
    ref.strides.push_back(size_in(fields[4].array[dim]));
    elements = bounded_product(elements, std::max<int64_t>(ref.sizes.back(), 1));
    last += bounded_product(std::max<int64_t>(ref.sizes.back() - 1, 0), ref.strides.back());
  }
  const bool is_empty = std::ranges::count(ref.sizes, 0) > 0;
  ref.end_byte =
      is_empty ? 0 : bounded_product(last + 1, static_cast<int64_t>(c10::elementSize(*dtype)));
  return ref;
}

std::vector<TensorRef> read_refs(const Value* list) {
  std::vector<TensorRef> refs;
  for (const Value& item : items_of(list)) {
    refs.push_back(read_ref(item));
  }
  return refs;
}

OptionalRefs read_optional_refs(const Value* list) {
  OptionalRefs refs;
  for (const Value& item : items_of(list)) {
    refs.push_back(item.kind == Value::Kind::kNull ? std::nullopt : std::optional(read_ref(item)));
  }
  return refs;
}

int read_device(Reader& reader) {
  return static_cast<int>(std::min(reader.count("device", 0, 0), kMostDevices));
}

// It becomes the name of a file.
std::string read_checksum(Reader& reader) {
  std::string checksum = reader.text("checksum");
  if (!is_checksum(checksum)) {
    reject_message("a malformed checksum");
  }
  return checksum;
}

std::string_view take_bytes(Reader& reader, std::string_view& payload) {
  const auto count = static_cast<std::size_t>(size_at(reader, "bytes"));
  if (count > payload.size()) {
    reject_message("fewer bytes than it announces");
  }
  return std::exchange(payload, payload.substr(count)).substr(0, count);
}

RunOperator read_operator(Reader& reader) {
  RunOperator command{.device = read_device(reader), .inputs = read_refs(reader.raw("in"))};
  internal::GraphScope scope;
  for (std::size_t i = 0; i < command.inputs.size(); ++i) {
    scope.add(std::to_string(i));
  }
  command.node = internal::read_eager_node(reader, scope);
  if (const Value* outputs = reader.raw("out")) {
    command.outputs = read_optional_refs(outputs);
  }
  return command;
}

int small_number_in(const Value& value) {
  constexpr int64_t kMost = 1 << 30;
  return static_cast<int>(std::min(size_in(value), kMost));
}

SharedWeight read_shared_weight(const Value& value) {
  const std::vector<Value>& fields = items_of(&value);
  if ((fields.size() != 5 && fields.size() != 7) || fields[0].kind != Value::Kind::kString) {
    reject_message("a malformed shared weight");
  }
  SharedWeight weight{.name = fields[0].string,
                      .owner = small_number_in(fields[1]),
                      .first_layer = small_number_in(fields[3]),
                      .has_gradient = size_in(fields[4]) > 0};
  if (fields.size() == 7) {
    weight.begin = size_in(fields[5]);
    weight.elements = size_in(fields[6]);
  }
  for (const Value& reader : items_of(&fields[2])) {
    weight.readers.push_back(small_number_in(reader));
  }
  if (std::ranges::adjacent_find(weight.readers, std::greater_equal()) != weight.readers.end()) {
    reject_message("readers that do not ascend");
  }
  return weight;
}

std::vector<OptionalRefs> read_output_gradients(Reader& reader) {
  std::vector<OptionalRefs> gradients;
  for (const Value& of_microbatch : items_of(reader.raw("gradients"))) {
    gradients.push_back(read_optional_refs(&of_microbatch));
  }
  return gradients;
}

LoadProgram read_load(Reader& reader, std::string_view& payload) {
  const Value* plan = reader.raw("plan");
  LoadProgram command{
      reader.integer("program"),
      take_bytes(reader, payload),
      reader.integers("differentiated"),
      plan_from({"the script's plan", plan == nullptr ? Value::map() : *plan}),
      reader.integers("ranks"),
      reader.texts("tensors"),
      reader.text("config"),
      reader.has("streamed") ? reader.texts("streamed") : std::vector<std::string>(),
      reader.has("link_ratios") ? reader.integers("link_ratios") : std::vector<int64_t>()};
  if (std::ssize(command.ranks) != command.plan.workers) {
    reject_message("a plan for another number of ranks");
  }
  if (const Value* shared = reader.raw("shared")) {
    for (const Value& weight : items_of(shared)) {
      command.shared.push_back(read_shared_weight(weight));
    }
  }
  return command;
}

std::map<std::string, TensorRef> read_named_refs(Reader& reader) {
  const Value* tensors = reader.raw("tensors");
  if (tensors == nullptr || tensors->kind != Value::Kind::kObject) {
    reject_message("a call without tensors");
  }
  std::map<std::string, TensorRef> refs;
  for (const auto& [name, ref] : tensors->object) {
    refs[name] = read_ref(ref);
  }
  return refs;
}

StartCall read_call(Reader& reader) {
  StartCall command{.call = reader.integer("call"),
                    .program = reader.integer("program"),
                    .inputs = read_refs(reader.raw("inputs")),
                    .sizes = reader.integers("sizes"),
                    .seed = reader.count("seed", 0),
                    .sends_weights = reader.boolean("sends_weights", false),
                    .is_timed = reader.boolean("is_timed", false),
                    .pending = reader.count("pending", 0, 0)};
  if (const Value* inputs = reader.raw("streamed_inputs")) {
    std::ranges::transform(items_of(inputs), std::back_inserter(command.streamed.inputs),
                           small_number_in);
    command.streamed.microbatches = reader.integers("microbatches");
  }
  command.tensors = read_named_refs(reader);
  return command;
}

RunPhase read_run(Reader& reader) {
  const int64_t phase = reader.count("phase", 0);
  if (phase > static_cast<int64_t>(CallPhase::kBoth)) {
    reject_message("an unknown phase");
  }
  return {reader.integer("call"),
          static_cast<CallPhase>(phase),
          read_output_gradients(reader),
          reader.count("into", 0, 0),
          reader.boolean("keeps_gradients", false),
          {reader.quantity("growth", 0),
           static_cast<int>(std::min<int64_t>(reader.count("jobs", 1, 1), INT16_MAX))}};
}

SetPrecision read_precision(Reader& reader) {
  constexpr int64_t kMostPrecision = 15;
  const std::vector<int64_t> given = reader.integers("mode");
  SetPrecision command;
  if (given.size() != command.mode.size() || std::ranges::min(given) < 0 ||
      std::ranges::max(given) > kMostPrecision) {
    reject_message("malformed TF32 settings");
  }
  std::ranges::transform(given, command.mode.begin(),
                         [](int64_t each) { return static_cast<int>(each); });
  return command;
}

Command read_other_command(const std::string& kind, Reader& reader, std::string_view& payload) {
  if (kind == "forget") {
    return Forget{reader.integers("numbers")};
  }
  if (kind == "write") {
    return WriteBytes{reader.integer("storage"),   read_device(reader),
                      size_at(reader, "size"),     size_at(reader, "offset"),
                      take_bytes(reader, payload), reader.boolean("host", false)};
  }
  if (kind == "read") {
    return ReadBytes{reader.integer("storage"), size_at(reader, "offset"),
                     size_at(reader, "count")};
  }
  if (kind == "open") {
    return OpenCached{reader.integer("storage"), read_device(reader), size_at(reader, "size"),
                      read_checksum(reader)};
  }
  if (kind == "map") {
    return MapShared{reader.integer("storage"), reader.count("process", 1),
                     reader.count("descriptor", 0), reader.boolean("copies", false)};
  }
  if (kind == "cache") {
    return AddToCache{reader.integer("storage"), read_checksum(reader),
                      reader.boolean("required", false)};
  }
  if (kind == "load") {
    return read_load(reader, payload);
  }
  if (kind == "call") {
    return read_call(reader);
  }
  if (kind == "run") {
    return read_run(reader);
  }
  if (kind == "accumulate") {
    return AccumulateGradients{reader.integer("sum"), reader.integer("call"),
                               read_output_gradients(reader), reader.number("scale")};
  }
  if (kind == "exchange") {
    return ExchangeGradients{reader.integer("sum")};
  }
  if (kind == "take") {
    return TakeGradients{reader.integer("sum")};
  }
  if (kind == "precision") {
    return read_precision(reader);
  }
  if (kind == "measure") {
    return SettleSpeeds{};
  }
  if (kind == "profile") {
    return ProfileCall{take_bytes(reader, payload),     reader.integers("differentiated"),
                       reader.text("config"),           read_named_refs(reader),
                       read_refs(reader.raw("inputs")), reader.count("samples", 1),
                       reader.quantity("flops_per_s")};
  }
  if (kind == "prefetch") {
    return ExpectPrefetch{};
  }
  if (kind == "arrivals") {
    return ListArrivals{reader.quantity("seconds")};
  }
  if (kind == "give") {
    return GiveStorage{reader.integer("storage"), reader.count("rank", 0),
                       reader.integer("transfer")};
  }
  if (kind == "get") {
    return GetStorage{reader.integer("storage"), reader.count("rank", 0), read_device(reader),
                      size_at(reader, "size")};
  }
  if (kind != "exit") {
    reject_message("the unknown command " + in_quotes(kind));
  }
  return Exit{};
}

Command read_command(Reader& reader, std::string_view& payload) {
  const std::string kind = reader.text("do");
  try {
    Command command =
        kind == "op" ? Command(read_operator(reader)) : read_other_command(kind, reader, payload);
    reader.finish();
    return command;
  } catch (const std::exception&) {
    if (kind != "op") {
      throw;
    }
    return RejectedOperator{std::current_exception()};
  }
}

}  // namespace

MessageParts split_message(std::string_view message) {
  uint32_t length = 0;
  if (message.size() >= sizeof length) {
    std::memcpy(&length, message.data(), sizeof length);
  }
  if (message.size() < sizeof length + length) {
    reject_message("an incomplete header");
  }
  return {message.substr(sizeof length, length), message.substr(sizeof length + length)};
}

CommandBatch read_commands(std::string_view message) {
  auto [header, payload] = split_message(message);
  const Document document = parse_json(header, "a message from the script");
  Reader reader(document);
  CommandBatch batch{reader.count("number", 1), reader.count("generation", 0),
                     reader.boolean("reply")};
  for (Reader& command : reader.objects("commands")) {
    batch.commands.push_back(read_command(command, payload));
  }
  reader.finish();
  if (!payload.empty()) {
    reject_message("more bytes than it announces");
  }
  return batch;
}

std::string join_message(const Value& header, std::string_view payload) {
  const std::string text = to_json(header, -1);
  const auto length = static_cast<uint32_t>(text.size());
  std::string message(reinterpret_cast<const char*>(&length), sizeof length);
  return message.append(text).append(payload);
}

}  // namespace millrace::remote
