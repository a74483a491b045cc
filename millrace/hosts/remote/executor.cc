#include "millrace/hosts/remote/executor.h"

#include <utility>

#include "millrace/base/heap.h"
#include "millrace/base/host_memory.h"
#include "millrace/base/value_list.h"
#include "millrace/hosts/remote/eager_operator.h"
#include "millrace/model/convert/called_model.h"
#include "millrace/model/convert/signature.h"
#include "millrace/planning/config/load.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/call/call_trace.h"
#include "millrace/runtime/call/profile.h"
#include "millrace/runtime/stage/failure.h"

namespace millrace::remote {
namespace {

Value failure_fields(const Error& error, const char* exception = nullptr) {
  Value fields;
  fields.set("code", Value::of(to_string(error.code())));
  fields.set("message", Value::of(error.message()));
  if (exception != nullptr) {
    fields.set("exception", Value::of(exception));
  }
  return fields;
}

// In a catch block.
Value describe_failure() {
  const auto as_raised = [](const c10::Error& error, const char* exception) {
    return failure_fields(Error(ErrorCode::kInvalidArgument, error.msg()), exception);
  };
  try {
    throw;
  } catch (const c10::IndexError& error) {
    return as_raised(error, "IndexError");
  } catch (const c10::ValueError& error) {
    return as_raised(error, "ValueError");
  } catch (const c10::OutOfMemoryError&) {
    return failure_fields(error_of(std::current_exception()));
  } catch (const c10::Error& error) {
    return as_raised(error, "RuntimeError");
  } catch (...) {
    return failure_fields(error_of(std::current_exception()));
  }
}

// Whether the other processes run this command too, and would wait for this one.
bool is_collective(const Command& command) {
  return std::holds_alternative<RunPhase>(command) ||
         std::holds_alternative<AccumulateGradients>(command) ||
         std::holds_alternative<ExchangeGradients>(command) ||
         std::holds_alternative<TakeGradients>(command) ||
         std::holds_alternative<SettleSpeeds>(command) ||
         std::holds_alternative<GiveStorage>(command) ||
         std::holds_alternative<GetStorage>(command);
}

bool belongs_to_world(const Command& command) {
  return std::holds_alternative<LoadProgram>(command) ||
         std::holds_alternative<StartCall>(command) || is_collective(command);
}

Value trace_as_text(const Trace& trace) { return Value::of(to_json(to_value(trace), -1)); }

}  // namespace

std::optional<std::string> Executor::obey(std::string_view message) {
  const CommandBatch batch = read_commands(message);
  if (batch.number <= last_batch_) {
    return batch.number == replied_batch_ ? std::optional(reply_) : std::nullopt;
  }
  last_batch_ = batch.number;
  answers_ = Value::list();
  payload_.clear();
  has_loaded_ = false;
  for (const Command& command : batch.commands) {
    if (batch.generation == job_.generation() || !belongs_to_world(command)) {
      attempt(command);
    }
  }
  finish_reads();
  if (!batch.wants_reply) {
    return std::nullopt;
  }
  Value header;
  header.set("number", Value::of(batch.number));
  header.set("answers", std::move(answers_));
  header.set("peak_bytes", Value::of(static_cast<int64_t>(peak_resident_bytes())));
  if (error_) {
    header.set("error", *std::exchange(error_, std::nullopt));
  }
  replied_batch_ = batch.number;
  return reply_ = join_message(header, payload_);
}

void Executor::attempt(const Command& command) {
  if (!std::holds_alternative<ReadBytes>(command)) {
    finish_reads();
  }
  try {
    std::visit([this](const auto& each) { run(each); }, command);
  } catch (...) {
    if (is_collective(command)) {
      job_.check();
    }
    if (!error_) {
      error_ = describe_failure();
    }
  }
}

void Executor::forget_programs() {
  prefetch_ = {};
  calls_.clear();
  programs_.clear();
}

// Call it before a command that may write to the storage.
void Executor::await_passes_reading(int64_t storage) {
  job_.accumulator().await_readers(store_.memory_of(storage));
}

void Executor::run(const WriteBytes& command) {
  await_passes_reading(command.storage);
  store_.write(command, command.is_on_host ? at::Device(at::kCPU) : job_.device(command.device));
}

void Executor::run(const ReadBytes& command) { reads_.push_back(command); }

void Executor::finish_reads() {
  try {
    store_.read(std::exchange(reads_, {}), payload_);
  } catch (...) {
    if (!error_) {
      error_ = describe_failure();
    }
  }
}

void Executor::run(const Forget& command) {
  for (const int64_t number : command.numbers) {
    store_.forget(number);
    calls_.erase(number);
    programs_.erase(number);
    job_.accumulator().forget(number);
  }
}

void Executor::run(const OpenCached& command) {
  const at::Tensor bytes = cache_.open(command.checksum, command.size);
  if (bytes.defined()) {
    store_.put_bytes(command.storage, bytes.to(job_.device(command.device)));
  }
  answers_.push(Value::of(bytes.defined()));
}

void Executor::run(const MapShared& command) { store_.map(command); }

// On the CPU the mapped file takes the storage's place, because the system can reclaim its pages.
void Executor::run(const AddToCache& command) {
  const TransientMemory transient;  // or the heap would keep as much as all weights took
  const at::Tensor bytes = store_.bytes(command.storage);
  const at::Tensor mapped = cache_.add(command.checksum, bytes.cpu(), command.is_required);
  if (!mapped.defined() && command.is_required) {
    store_.forget(command.storage);
    throw Error(ErrorCode::kNoSpace,
                "its weights do not fit in memory, and its cache cannot take them either; give "
                "its host a folder with more room, by cache=PATH or MILLRACE_CACHE");
  }
  if (mapped.defined() && bytes.is_cpu()) {
    store_.put_bytes(command.storage, mapped);
  }
}

void Executor::run(const RunOperator& command) {
  for (const TensorRef& input : command.inputs) {
    await_passes_reading(input.storage);
  }
  Value answer = run_eager_operator(command, job_.device(command.device), store_);
  if (!command.outputs) {
    answers_.push(std::move(answer));
  }
}

void Executor::run(const RejectedOperator& command) { std::rethrow_exception(command.failure); }

void Executor::run(const LoadProgram& command) {
  // Any other schedule names a file, which only a script on this host may do.
  if (registered_schedule(command.plan.schedule) == nullptr && !store_.has_mapped()) {
    throw Error(ErrorCode::kInvalidArgument, "the script's plan has an unknown schedule");
  }
  has_loaded_ = true;
  programs_[command.program] = {job_.load(command)};
}

void Executor::run(const StartCall& command) {
  HeldProgram& held = programs_.at(command.program);
  for (const auto& [name, ref] : command.tensors) {
    held.tensors[name] = ref;
  }
  job_.accumulator().wait(command.pending);
  StateDict tensors;
  for (const auto& [name, ref] : held.tensors) {
    tensors[name] = store_.view(ref);
  }
  Tensors inputs;
  for (const TensorRef& ref : command.inputs) {
    inputs.push_back(store_.view(ref));
  }
  auto call = std::make_shared<Call>(held.program, std::move(tensors), std::move(inputs),
                                     command.sizes, command.seed);
  call->sends_weights = command.sends_weights;
  call->is_timed = command.is_timed;
  call->input_routes = {command.streamed};
  call->input_routes.front().rank = job_.first_rank();
  calls_[command.call] = std::move(call);
}

std::vector<Tensors> Executor::views_of(const std::vector<OptionalRefs>& gradients) const {
  std::vector<Tensors> views;
  for (const OptionalRefs& refs : gradients) {
    Tensors& own = views.emplace_back();
    for (const std::optional<TensorRef>& ref : refs) {
      own.push_back(ref ? store_.view(*ref) : at::Tensor());
    }
  }
  return views;
}

// Ends the world if this process cannot take its part, because the others would wait for it.
void Executor::prepare_or_abort(const std::function<void()>& prepare) {
  try {
    prepare();
  } catch (...) {
    const Value failure = error_.value_or(describe_failure());
    job_.abort(Error(ErrorCode::kPeerLost,
                     "a worker cannot start the call: " + failure.find("message")->string));
    throw;
  }
}

// Returns {"outputs": [[microbatch, [ref]]], "weights": {name: ref},
//          "inputs": [[input, microbatch, ref]], "codec_warning": text}.
Value Executor::store_result(CallResult result, int64_t into) {
  constexpr std::size_t kMostPayloadBytes = 1 << 16;
  int64_t offset = 0;
  const auto add = [&](at::Tensor tensor) {
    return into == 0 ? store_.add(std::move(tensor)) : store_.add_to_mapped(into, tensor, offset);
  };
  Value outputs = Value::list();
  for (auto& [microbatch, tensors] : result.outputs) {
    Value refs = Value::list();
    for (at::Tensor& tensor : tensors) {
      const bool is_small = into == 0 && tensor.is_cpu() && tensor.nbytes() <= kMostPayloadBytes;
      refs.push(is_small ? TensorStore::add_to_payload(tensor, payload_) : add(std::move(tensor)));
    }
    outputs.push(Value::list({Value::of(microbatch), refs}));
  }
  Value weights = Value::map();
  for (auto& [name, gradient] : result.weight_gradients) {
    weights.set(name, add(std::move(gradient)));
  }
  Value inputs = Value::list();
  for (auto& [key, gradient] : result.input_gradients) {
    inputs.push(
        Value::list({Value::of(key.first), Value::of(key.second), add(std::move(gradient))}));
  }
  Value answer;
  answer.set("outputs", outputs);
  answer.set("weights", weights);
  answer.set("inputs", inputs);
  answer.set("codec_warning", Value::of(result.codec_warning));
  return answer;
}

void Executor::run(const RunPhase& command) {
  std::vector<Tensors> gradients;
  Call* call = nullptr;
  prepare_or_abort([&] {
    call = calls_.at(command.call).get();
    gradients = views_of(command.gradients);
  });
  if (command.phase == CallPhase::kBackward) {  // later calls may have other tensors
    job_.accumulator().wait(0);
  }
  call->keeps_gradients = command.keeps_gradients;
  call->spare_memory = {command.claim.growth, command.claim.processes * job_.processes_on_host()};
  Value answer = store_result(job_.runner().run(*call, command.phase, gradients), command.into);
  answer.set("trace", trace_as_text(last_phase_trace(*call)));
  answers_.push(std::move(answer));
}

void Executor::run(const AccumulateGradients& command) {
  prepare_or_abort([&] {
    std::shared_ptr<Call> call = calls_.at(command.call);
    calls_.erase(command.call);
    job_.accumulator().add(command.sum, std::move(call), views_of(command.gradients),
                           command.scale);
  });
}

void Executor::run(const ExchangeGradients& command) {
  prepare_or_abort([&] { job_.accumulator().exchange(command.sum); });
}

void Executor::run(const TakeGradients& command) {
  SummedGradients sum = job_.accumulator().take(command.sum);
  Value answer = store_result(
      {.outputs = {}, .weight_gradients = std::move(sum.gradients), .input_gradients = {}}, 0);
  answer.set("traces", value_list(sum.traces, trace_as_text));
  answers_.push(std::move(answer));
}

void Executor::run(const SetPrecision& command) { set_float32_mode(command.mode); }

void Executor::run(const SettleSpeeds& /*command*/) { job_.settle_speeds(); }

void Executor::run(const ProfileCall& command) {
  const Document manifest = parse_json(command.manifest, "the script's model");
  const RunConfig config =
      checked_document(parse_json(command.config, "the script's keys"), WorkloadSource::kCaller);
  StateDict tensors;
  for (const auto& [name, ref] : command.tensors) {
    tensors[name] = store_.view(ref);
  }
  Model model = called_model(manifest, with_made_up_weights(manifest, std::move(tensors)),
                             {command.differentiated.begin(), command.differentiated.end()});
  model.kernels = config.train.kernels;
  Tensors inputs;
  for (const TensorRef& ref : command.inputs) {
    inputs.push_back(store_.view(ref).contiguous());
  }
  const Profile profile = profile_call(model, batch_of(std::move(inputs)), command.samples,
                                       config.parallel.threads.value_or(job_.threads()),
                                       command.flops_per_s, config.train);
  answers_.push(Value::of(to_json(to_value(profile), -1)));
}

void Executor::run(const ExpectPrefetch& /*command*/) {
  if (!prefetch_.joinable()) {
    prefetch_ = std::jthread([this, own = job_.communicator()](const std::stop_token& stop) {
      try {
        receive_prefetched(*own, cache_, stop);
      } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): the weights are sent again
      }
    });
  }
}

void Executor::run(const ListArrivals& command) {
  for (const FrameArrival& each : job_.arrivals(command.seconds)) {
    payload_.append(reinterpret_cast<const char*>(&each), sizeof each);
  }
}

void Executor::run(const GiveStorage& command) {
  prepare_or_abort(
      [&] { job_.give(store_.bytes(command.storage), command.rank, command.transfer); });
}

void Executor::run(const GetStorage& command) {
  store_.put_bytes(
      command.storage,
      job_.get(command.size, command.rank, command.storage).to(job_.device(command.device)));
}

void Executor::run(const Exit& /*command*/) { is_dismissed_ = true; }

}  // namespace millrace::remote
