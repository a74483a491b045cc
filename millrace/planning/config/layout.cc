#include "millrace/planning/config/layout.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <initializer_list>
#include <string_view>

#include "millrace/planning/schedule/registry.h"

namespace millrace {
namespace {

using KeyNames = std::initializer_list<std::string_view>;

const KeyNames kLayoutKeys = {"workers", "stages", "replicas",     "schedule",
                              "chunks",  "plan",   "microbatches", "microbatch_size"};

// Bounds the time of planning and the memory of profiling. Threads take the other cores.
constexpr int64_t kMaxWorkers = 16;

// A [parallel] table without its defaults, so that it tells which keys are set.
struct ParallelKeys {
  Value table;

  bool has_any(KeyNames keys) const {
    return std::ranges::any_of(keys, [this](auto key) { return table.find(key) != nullptr; });
  }
  bool has_only(KeyNames keys) const {
    return ParallelKeys(*this).erase(keys).table.object.empty();
  }
  int64_t count(std::string_view key, int64_t unset) const {
    return has_any({key}) ? table.find(key)->integer : unset;
  }
  std::string text(std::string_view key, const std::string& unset) const {
    return has_any({key}) ? table.find(key)->string : unset;
  }
  // The list of replicas per stage; empty if there is one number for all stages, or none.
  std::vector<Value> stage_replicas() const {
    return has_any({"replicas"}) ? table.find("replicas")->array : std::vector<Value>();
  }
  int64_t most_replicas(int64_t unset) const {
    const std::vector<Value> listed = stage_replicas();
    return listed.empty() ? count("replicas", unset)
                          : std::ranges::max(listed, {}, &Value::integer).integer;
  }
  bool splits_sequence() const { return text("split", "") == "sequence"; }
  // Whether the keys, and not the cores, give the number of workers.
  bool has_ranks() const {
    return splits_sequence() ? has_any({"split_parts"}) : has_any({"stages", "replicas"});
  }
  void set(const char* key, const auto& value) { table.set(key, Value::of(value)); }
  void set_default(const char* key, const auto& value) {
    if (!has_any({key})) {
      set(key, value);
    }
  }
  ParallelKeys& erase(KeyNames keys) {
    std::erase_if(table.object,
                  [keys](auto& each) { return std::ranges::count(keys, each.first); });
    return *this;
  }
};

// For a module's calls, `microbatch_size` is an upper bound, which no earlier check has seen.
int64_t microbatches_by_size(const ParallelKeys& keys, int64_t samples, int64_t replicas) {
  const Value* size = keys.table.find("microbatch_size");
  if (size->number < 1) {
    throw Error(ErrorCode::kInvalidArgument, "expected at least 1, found " + to_json(*size, -1))
        .at_key("parallel.microbatch_size");
  }
  return std::llround(std::ceil(static_cast<double>(samples) / (size->number * replicas)));
}

// `is_open`: the user gave no layout.
int64_t default_workers(const ParallelKeys& keys, bool is_open, const LayoutRequest& request,
                        const ModelLimits& model) {
  if (request.running_workers > 0) {
    return request.running_workers;
  }
  // Further workers would only share the one GPU.
  if (request.processes > 1 || keys.has_ranks() || model.on_gpu) {
    return least_workers(keys.table, request.processes);
  }
  if (keys.splits_sequence()) {
    return call_workers(request);
  }
  if (is_open && !model.whole_batch.empty()) {
    return 1;  // with all cores as its threads; stages would only take turns
  }
  const int64_t least_samples = is_open && model.mixes_samples ? 2 : 1;
  const int64_t cores = request.cores / keys.count("threads", 1);
  return std::clamp<int64_t>(std::min(model.samples / least_samples, cores), 1, kMaxWorkers);
}

// Lets the simulator choose the layout, and the microbatches if they do not change the result. The
// run stays synchronous.
ChosenLayout leave_to_planner(ParallelKeys keys, const LayoutRequest& request,
                              const ModelLimits& model) {
  const bool is_open =
      request.processes == 1 && keys.has_only({"threads", "pin_threads", "timeout_s", "encrypt"});
  const bool is_whole = !model.whole_batch.empty();
  const bool dividing_matters = is_whole || model.mixes_samples;
  keys.set_default("workers", default_workers(keys, is_open, request, model));
  const int64_t workers = keys.count("workers", 1);
  if (is_open && dividing_matters && workers > 1 && request.path != ExecutionPath::kRunFile) {
    keys.set(is_whole ? "replicas" : "stages", 1);  // keeps PyTorch's results
  }
  const bool is_decided =
      keys.has_any({"plan", "microbatches", "microbatch_size", "replan", "deal", "chunks"}) ||
      !has_flush(*find_schedule(keys.text("schedule", "1f1b")).builtin);
  // Planner auto profiles parts of the batch, which a model that needs all of it may not accept.
  if ((is_open && !is_whole) || (!is_decided && !dividing_matters)) {
    keys.set("plan", "auto");
  }
  if (keys.text("plan", "") == "auto") {
    keys.set_default("rule", "bsp");
    keys.set_default("schedule", "1f1b");
    keys.set_default("split", "none");
    if (dividing_matters && !keys.has_any({"microbatch_size"})) {
      keys.set_default("microbatches", 1);
    }
  }
  // A first batch that is too small for the layout leaves microbatches empty, as a last one may.
  const int64_t of_stage = std::max<int64_t>(1, workers / keys.count("stages", 1));
  const int64_t replicas = keys.most_replicas(
      of_stage / keys.count("split_parts", keys.splits_sequence() ? of_stage : 1));
  return {keys.table, std::max(model.samples, keys.count("microbatches", 1) * replicas)};
}

bool has_other_processes(const LayoutRequest& request) {
  return request.processes > 1 || request.shares_cores;
}

// Sets `split_parts` to the parts into which these calls divide a sequence, or removes the keys
// that ask for it. Returns a note if it does that.
std::string fit_sequence_to_calls(ParallelKeys& keys, const LayoutRequest& request,
                                  const ModelLimits& model) {
  if (!keys.splits_sequence()) {
    return "";
  }
  keys.set_default("workers", call_workers(request));
  if (!model.splits_sequence || model.mixes_samples) {
    keys.erase({"split", "split_parts"});
    return model.mixes_samples ? "its sequences are not divided: it has batch normalization"
                               : "its sequences are not divided: no layer keeps tokens apart";
  }
  keys.set_default("split_parts",
                   std::max<int64_t>(1, keys.count("workers", 1) / least_workers(keys.table, 1)));
  return "";
}

// Gives all stages equally many replicas if batch norm needs that. Returns a note if it does.
std::string fit_replicas_to_calls(ParallelKeys& keys, const ModelLimits& model) {
  const std::vector<Value> listed = keys.stage_replicas();
  const auto has_most = [&keys](const Value& count) {
    return count.integer == keys.most_replicas(1);
  };
  if (!model.mixes_samples || keys.count("microbatches", 1) > 1 ||
      std::ranges::all_of(listed, has_most)) {
    return "";
  }
  const int64_t replicas = std::ranges::min(listed, {}, &Value::integer).integer;
  keys.set("stages", std::ssize(listed));
  keys.set("replicas", replicas);
  return "all stages get equally many replicas, so that batch norm can share its statistics";
}

// Changes `keys` to a layout that these calls can have. Returns a note if the user asked for more.
std::string fit_to_calls(ParallelKeys& keys, const LayoutRequest& request,
                         const ModelLimits& model) {
  const bool is_given = request.processes > 1 || keys.has_any(kLayoutKeys);
  const int64_t parts = keys.count("split_parts", 1);
  const int64_t workers = std::max<int64_t>(1, call_workers(request) / parts);
  const int64_t layers = std::ssize(model.layers);
  int64_t stages = keys.count("stages", std::max<int64_t>(1, std::ssize(keys.stage_replicas())));
  std::string reason = model.whole_batch;
  // Replicas share the statistics of batch normalization; microbatches cannot.
  if (model.mixes_samples && reason.empty() && !keys.has_any({"microbatches", "microbatch_size"})) {
    if (leaves_calls_open(request) && !has_other_processes(request)) {
      return "";
    }
    if (!keys.has_any({"replicas"})) {
      const int64_t ranks = is_given ? workers : request.cores / keys.count("threads", 1);
      keys.erase(kLayoutKeys).set("stages", stages);
      keys.set("replicas", std::min(ranks / stages, model.samples / 2));
    }
    if (keys.most_replicas(1) > 1 && layers >= stages) {
      keys.set("microbatches", 1);
      return "";
    }
    reason = "batch normalization takes its statistics from all of it; set replicas to divide it";
  }
  if (reason.empty() && layers >= stages) {
    if (keys.has_any({"microbatch_size"})) {
      keys.set("microbatches", microbatches_by_size(keys, model.samples, keys.most_replicas(1)));
      keys.erase({"microbatch_size"});
    }
    return "";
  }
  const std::string note = reason.empty()
                               ? fmt::format("it has too few layers for {} stages", stages)
                               : "the batch is not divided: " + reason;
  stages = std::min({stages, layers, workers});
  keys.erase(kLayoutKeys).set("workers", stages * parts);
  keys.set("stages", stages);
  if (!reason.empty()) {
    keys.set("microbatches", 1);
  }
  return is_given && workers > 1 && !model.has_one_sample ? note : "";
}

std::string schedule_of_calls(const ModelLimits& model) {
  return model.schedule.empty() ? "gpipe" : model.schedule;
}

// Empty if planning may choose.
std::string wanted_recompute(const LayoutRequest& request, const ModelLimits& model) {
  return ParallelKeys{request.parallel}.text("recompute", model.checkpoints ? "layer" : "");
}

ChosenLayout layout_of_cpu_calls(LayoutRequest request, const ModelLimits& model) {
  ParallelKeys keys{request.parallel};
  const std::string of_sequence = fit_sequence_to_calls(keys, request, model);
  const std::string of_batch = fit_to_calls(keys, request, model);
  const std::string of_replicas = fit_replicas_to_calls(keys, model);
  const std::string schedule = keys.text("schedule", schedule_of_calls(model));
  if (has_other_processes(request)) {  // the planner would give all cores to this one
    keys.set_default("workers", call_workers(request));
    keys.set_default("threads", std::max<int64_t>(1, request.cores / keys.count("workers", 1)));
  }
  request.processes = 1;  // this process plans alone
  const ChosenLayout chosen = leave_to_planner(keys.erase({"recompute"}), request, model);
  keys.table = chosen.parallel;
  keys.set("schedule", schedule);
  keys.set("rule", "bsp");
  keys.set("shard", "none");
  keys.set_default("split", "none");
  // Planning rejects recomputation for a model that needs the whole batch, since its forward may
  // read buffers that it changed. A call keeps their old values, so plan_calls() adds it later.
  if (const std::string recompute = wanted_recompute(request, model);
      !recompute.empty() && model.whole_batch.empty()) {
    keys.set("recompute", recompute);
  }
  return {keys.table, chosen.batch,
          !of_sequence.empty() ? of_sequence
          : !of_batch.empty()  ? of_batch
                               : of_replicas};
}

// The module keeps its weights on one GPU, where further workers would only take turns.
ChosenLayout layout_of_gpu_calls(const LayoutRequest& request, const ModelLimits& model) {
  const ParallelKeys given{request.parallel};
  int64_t microbatches = given.count(
      "microbatches",
      given.has_any({"microbatch_size"}) ? microbatches_by_size(given, model.samples, 1) : 1);
  std::string note;
  if (call_workers(request) > 1 &&
      (given.has_any({"workers", "stages", "replicas"}) || given.splits_sequence())) {
    note = "a module on one GPU has one worker; for a pipeline over several, pass devices=\"all\"";
  }
  if (microbatches > 1 && !model.whole_batch.empty()) {
    microbatches = 1;
    note = "the batch is not divided: " + model.whole_batch;
  }
  Value parallel;
  parallel.set("microbatches", Value::of(microbatches));
  return {parallel, model.samples, note};
}

// Returns the keys that are fixed for calls with placed weights. Planning chooses the others.
ChosenLayout layout_of_placed_calls(const LayoutRequest& request, const ModelLimits& model) {
  constexpr int64_t kForwardMicrobatchesPerLink = 4;
  ParallelKeys keys{request.parallel};
  std::string note;
  if (const Value* size = keys.table.find("microbatch_size")) {
    if (size->number < 1) {  // other paths raise, but this one has always accepted it
      note = "parallel.microbatch_size should be at least 1, and counts as 1";
      keys.set("microbatch_size", 1);
    }
    keys.set_default("microbatches",
                     microbatches_by_size(keys, model.samples, keys.most_replicas(1)));
  }
  std::string reason = model.whole_batch;
  if (reason.empty() && model.mixes_samples && !keys.has_any({"microbatches"})) {
    reason =
        "batch normalization takes its statistics from all of it; set microbatches to divide it";
  }
  if (!reason.empty()) {
    keys.set("microbatches", 1);
  }
  if (!reason.empty() && !model.has_one_sample && request.processes > 1) {
    note = fmt::format("the {} take turns, because the batch is not divided: {}",
                       model.on_gpu ? "GPUs" : "hosts", reason);
  }
  if (model.schedule.empty()) {  // no activations are kept, so nothing depends on a profile
    const int64_t enough = kForwardMicrobatchesPerLink * (request.processes - 1);
    keys.set_default("microbatches",
                     std::clamp<int64_t>(enough, 1, std::max<int64_t>(1, model.samples)));
    keys.set("recompute", "none");
  } else if (model.checkpoints) {
    keys.set_default("recompute", "layer");
  }
  Value parallel;
  parallel.set("schedule", Value::of(schedule_of_calls(model)));
  for (const char* key : {"microbatches", "recompute"}) {
    if (const Value* value = keys.table.find(key)) {
      parallel.set(key, *value);
    }
  }
  return {parallel, model.samples, note};
}

}  // namespace

ChosenLayout choose_layout(const LayoutRequest& request, const ModelLimits& model) {
  if (request.path == ExecutionPath::kRunFile || request.path == ExecutionPath::kTrainer) {
    return leave_to_planner({request.parallel}, request, model);
  }
  if (request.path == ExecutionPath::kPlaced) {
    return layout_of_placed_calls(request, model);
  }
  return model.on_gpu ? layout_of_gpu_calls(request, model) : layout_of_cpu_calls(request, model);
}

std::pair<Plan, std::string> plan_calls(const LayoutRequest& request, const ModelLimits& model,
                                        const std::function<Plan(const ChosenLayout&)>& planner) {
  const ChosenLayout layout = choose_layout(request, model);
  const ParallelKeys keys{layout.parallel};
  Plan plan;
  if (model.on_gpu) {
    plan.stages = {{model.layers, {0}}};
    plan.schedule = schedule_of_calls(model);
    plan.microbatches = static_cast<int>(keys.count("microbatches", 1));
  } else {
    plan = planner(layout);
    // The stages take turns, so each may use the cores of all.
    if (plan.max_replicas() == 1 && plan.microbatches == 1 &&
        request.parallel.find("threads") == nullptr) {
      plan.threads =
          std::max(1, std::min(plan.threads * plan.workers, request.cores) / plan.split_parts);
    }
  }
  if (const std::string recompute = wanted_recompute(request, model); !recompute.empty()) {
    plan.recompute = parse_recompute(recompute);
  }
  return {plan, layout.note};
}

int64_t least_workers(const Value& parallel, int processes) {
  // Unchecked values could overflow integers. One of another type counts as 0.
  constexpr double kMaxRanks = 1e18;
  const auto number = [&parallel](const char* key) {
    return parallel.find(key) == nullptr ? 1 : parallel.find(key)->number;
  };
  const std::vector<Value> listed = ParallelKeys{parallel}.stage_replicas();
  double ranks = listed.empty() ? number("replicas") : 0;
  for (const Value& replicas : listed) {
    ranks += replicas.number;
  }
  ranks *= (listed.size() > 1 ? 1 : number("stages")) * number("split_parts");
  return ranks > processes ? static_cast<int64_t>(std::min(ranks, kMaxRanks)) : processes;
}

int64_t call_workers(const LayoutRequest& request) {
  const ParallelKeys keys{request.parallel};
  if (request.processes > 1 || keys.has_ranks()) {
    return keys.count("workers", least_workers(keys.table, request.processes));
  }
  if (keys.splits_sequence()) {  // into a part for each core, and at least two
    const int64_t groups = least_workers(keys.table, 1);
    const int64_t parts = request.cores / keys.count("threads", 1) / groups;
    return keys.count("workers", groups * std::clamp<int64_t>(parts, 2, kMaxWorkers));
  }
  return keys.count("workers", request.cores);
}

bool may_divide_calls(const LayoutRequest& request) {
  const ParallelKeys keys{request.parallel};
  if (keys.splits_sequence()) {
    return keys.most_replicas(1) > 1 || keys.count("microbatches", 1) > 1 ||
           keys.has_any({"microbatch_size"});
  }
  if (!keys.has_any({"microbatches", "microbatch_size"})) {
    return call_workers(request) > 1;
  }
  return keys.count("microbatches", 2) > 1 || call_workers(request) > keys.count("stages", 1);
}

bool leaves_calls_open(const LayoutRequest& request) {
  return request.processes == 1 &&
         ParallelKeys{request.parallel}.has_only({"timeout_s", "encrypt"});
}

}  // namespace millrace
