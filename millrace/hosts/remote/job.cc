#include "millrace/hosts/remote/job.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include <algorithm>
#include <chrono>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/base/heap.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/called_model.h"
#include "millrace/model/convert/signature.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace::remote {
namespace {

// Tensors of the manifest's shapes, without memory. Those that the command streams or leaves to
// other processes are on the host.
StateDict blank_tensors(const Document& manifest, const LoadProgram& command, at::Device device) {
  StateDict tensors;
  for (Reader& entry : Reader(manifest).objects("tensors")) {
    const std::string name = entry.text("name");
    const bool is_on_device = std::ranges::count(command.tensors, name) > 0 &&
                              std::ranges::count(command.streamed, name) == 0;
    const at::TensorOptions options(is_on_device ? device : at::kCPU);
    tensors[name] = at::zeros({}, options.dtype(read_dtype(entry))).expand(entry.integers("shape"));
  }
  return tensors;
}

// Returns the command's plan with the ranks of the world.
Plan plan_on_world(const LoadProgram& command, int num_ranks) {
  if (std::ranges::min(command.ranks) < 0 || std::ranges::max(command.ranks) >= num_ranks) {
    throw Error(ErrorCode::kInvalidArgument, "the plan has a rank that the job lacks");
  }
  for (const SharedWeight& weight : command.shared) {
    const auto names_process = [num_ranks](int rank) {
      return rank < num_ranks && rank % kRanksPerProcess == 0;
    };
    if (!names_process(weight.owner) || !std::ranges::all_of(weight.readers, names_process)) {
      throw Error(ErrorCode::kInvalidArgument, "a shared weight has a process that the job lacks");
    }
  }
  Plan plan = command.plan;
  plan.workers = num_ranks;
  plan.memory.clear();
  plan.weight_owners.clear();
  plan.sliced_bytes = 0;
  for (PlanStage& stage : plan.stages) {
    for (int& rank : stage.ranks) {
      rank = static_cast<int>(command.ranks.at(rank));
    }
  }
  return plan;
}

MessageTag storage_tag(int64_t transfer) {
  constexpr uint8_t kStorageMessage = 126;
  return {.kind = kStorageMessage, .microbatch = transfer};
}

int checked_rank(int64_t rank, const World& world) {
  if (rank >= world.num_ranks()) {
    throw Error(ErrorCode::kInvalidArgument, fmt::format("the job has no rank {}", rank));
  }
  return static_cast<int>(rank);
}

bool is_loss(const Error& error) {
  return error.code() == ErrorCode::kPeerLost || error.code() == ErrorCode::kTimeout;
}

}  // namespace

Job::Job(const WorldPlace& place, const std::vector<std::string>& devices, Timeout timeout,
         Measurement measurement, bool is_newcomer)
    : choice_(read_devices(devices, kRanksPerProcess)),
      timeout_(timeout),
      measurement_(measurement),
      membership_(place) {
  keep_freed_memory();
  membership_.allow_newcomers(kRanksPerProcess, timeout_);
  try {
    if (is_newcomer) {
      membership_.meet_as_newcomer();
      regroup();
    } else {
      membership_.join(place.num_processes * kRanksPerProcess, timeout_, "");
      enter_world();
      measure_newcomers();
    }
  } catch (...) {
    exit_world();
    throw;
  }
}

Job::~Job() { exit_world(); }

void Job::check_joined() const {
  if (world_ == nullptr) {
    throw Error(ErrorCode::kPeerLost, "the workers have ended");
  }
}

World& Job::world() const {
  check_joined();
  return *world_;
}

CallRunner& Job::runner() {
  check_joined();
  return *runner_;
}

Accumulator& Job::accumulator() {
  check_joined();
  return *accumulator_;
}

void Job::enter_world() {
  world_ = membership_.world();
  if (world_ == nullptr) {
    world_ = &alone_.emplace(kRanksPerProcess, timeout_);
  }
  const ControlPlane* control = membership_.control();
  generation_ = control != nullptr ? control->generation() : WorldGeneration{0, 0, {0}, {}, ""};
  world_->listen([this](int process, const std::string& message) {
    const std::lock_guard lock(mutex_);
    inbox_[process].push_back(message);
    arrived_.notify_all();
  });
  runner_.emplace(*world_, &turns_);
  accumulator_.emplace(*world_, turns_);
}

void Job::exit_world() {
  if (world_ != nullptr) {
    prefetch_.reset();
    accumulator_.reset();
    runner_.reset();
    std::exchange(world_, nullptr)->listen({});
    inbox_.clear();
  }
}

// Chooses and measures the devices of the members that the script does not know yet. Collective.
void Job::measure_newcomers() {
  const int first_member = broadcast(world(), first_newcomer_, kPatienceS);
  const auto first_process =
      static_cast<int>(std::ranges::lower_bound(members(), first_member) - members().begin());
  if (first_process == world().num_processes()) {
    return;
  }
  if (first_process > 0) {
    connect_to_newcomers(world(), first_process);
  }
  const bool is_new = world().process() >= first_process;
  const int threads = threads_of_process(world());
  processes_on_host_ = static_cast<int>(
      std::ranges::count(all_gather(world(), machine_id(), kPatienceS), machine_id()));
  const UsableDevices own =
      choose_devices(world(), is_new ? choice_ : DeviceChoice{.devices = devices_}, threads);
  if (is_new) {
    threads_ = threads;
    devices_ = own.devices;
  }
  hardware_ = is_new ? measure_hardware(world(), own, threads_, measurement_)
                     : measure_hardware(world(), {}, threads_, measurement_, devices_);
  hardware_.set("members", value_list(members()));
  first_newcomer_ = members().back() + 1;
  if (hardware_.find("guesses_speeds")->boolean) {
    unattended_speed_ = measure_unattended(world(), threads_);
  }
  if (measurement_ == Measurement::kSpeedsLater) {
    measurement_ = Measurement::kAll;  // a newcomer is planned for at once
  }
}

std::vector<ProcessSpeed> Job::settle_speeds() {
  const auto paused = prefetch_ ? prefetch_->pause() : std::unique_lock<std::mutex>();
  return remote::settle_speeds(world(), devices_.front(), threads_, unattended_speed_);
}

void Job::dismiss_newcomers() {
  for (const int member : members()) {
    if (membership_.leads() && member >= first_newcomer_) {
      membership_.control()->dismiss(member, "could not be measured");
    }
  }
}

void Job::set_patience(int member, double seconds) {
  if (ControlPlane* control = membership_.control()) {
    control->set_patience(member, seconds);
  }
}

at::Device Job::device(int index) const {
  if (index >= std::ssize(devices_)) {
    throw Error(ErrorCode::kInvalidArgument, fmt::format("there is no device {}", index));
  }
  return devices_[index];
}

void Job::check() const {
  if (const std::optional<Error> cause = world().first_cause()) {
    const bool is_timeout = cause->code() == ErrorCode::kTimeout;
    throw Error(is_timeout ? ErrorCode::kTimeout : ErrorCode::kPeerLost, cause->message());
  }
}

std::optional<std::string> Job::receive(int process, double wait_s) {
  constexpr std::chrono::milliseconds kBetweenChecks(50);  // a failure wakes nobody here
  const double until_s = monotonic_s() + wait_s;
  do {
    std::unique_lock lock(mutex_);
    std::deque<std::string>& waiting = inbox_[process];
    if (arrived_.wait_for(lock, kBetweenChecks, [&waiting] { return !waiting.empty(); })) {
      std::string message = std::move(waiting.front());
      waiting.pop_front();
      return message;
    }
    lock.unlock();
    check();
  } while (monotonic_s() < until_s);
  return std::nullopt;
}

std::vector<FrameArrival> Job::arrivals(double seconds) const {
  return world().counters().arrivals().since(monotonic_s() - seconds);
}

void Job::give(const at::Tensor& bytes, int64_t rank, int64_t transfer) {
  communicator()->send(checked_rank(rank, world()), storage_tag(transfer), bytes.cpu());
}

at::Tensor Job::get(int64_t size, int64_t rank, int64_t transfer) {
  const Fingerprint expected{static_cast<uint8_t>(at::kByte), 1, {size}};
  return communicator()->receive(checked_rank(rank, world()), storage_tag(transfer), &expected,
                                 nullptr);
}

void Job::start_prefetch(std::vector<PrefetchOrder> orders) {
  prefetch_.emplace(communicator(), std::move(orders), ++num_prefetches_);
}

std::vector<std::string> Job::stop_prefetch() {
  std::vector<std::string> sent = prefetch_ ? prefetch_->stop() : std::vector<std::string>();
  prefetch_.reset();
  return sent;
}

std::shared_ptr<CallProgram> Job::load(const LoadProgram& command) {
  const Document manifest = parse_json(command.manifest, "the script's model");
  const RunConfig config =
      checked_document(parse_json(command.config, "the script's keys"), WorkloadSource::kCaller);
  Model model = called_model(manifest, blank_tensors(manifest, command, devices_.front()),
                             {command.differentiated.begin(), command.differentiated.end()});
  model.kernels = config.train.kernels;
  Plan plan = plan_on_world(command, world().num_ranks());
  plan.threads = config.parallel.threads.value_or(threads_);
  CallOptions options{boundary_codec_of(config.parallel),
                      std::set(command.tensors.begin(), command.tensors.end())};
  options.streamed = {command.streamed.begin(), command.streamed.end()};
  options.link_ratios = command.link_ratios;
  options.shared_weights = command.shared;
  if (config.parallel.codec != "none") {
    options.gradient_codec = make_codec(config.parallel);
  }
  std::vector<int> ranks = world().local_ranks();
  if (!devices_.front().is_cpu()) {
    ranks.resize(devices_.size());
  }
  for (std::size_t index = 0; index < ranks.size(); ++index) {
    options.devices.emplace(ranks[index], devices_[index % devices_.size()]);
  }
  return std::make_shared<CallProgram>(std::move(model), std::move(plan), ranks, options);
}

std::string Job::regroup() {
  // Each generation has new threads, whose heaps would keep the messages that measure the links.
  const TransientMemory transient;
  std::vector<std::string> causes;
  std::vector<int> unmeasured;  // the members of the last attempt
  while (true) {
    const std::optional<Error> failure = world_ != nullptr ? world().first_cause() : std::nullopt;
    exit_world();
    if (membership_.control() != nullptr) {
      const Error otherwise(ErrorCode::kPeerLost, "the workers have regrouped");
      causes.push_back(membership_.regroup(failure.value_or(otherwise)).cause);
    }
    enter_world();
    if (std::exchange(unmeasured, members()) == members()) {  // no loss explains that failure
      dismiss_newcomers();
    }
    try {
      measure_newcomers();
      return join(causes, "; ");
    } catch (const Error& error) {
      if (!is_loss(error) && !membership_.leads()) {
        throw;
      }
      abort(Error(ErrorCode::kPeerLost, error.message()));
    }
  }
}

void Job::leave() {
  for (std::size_t process = 1; membership_.leads() && process < members().size(); ++process) {
    set_patience(members()[process], 0);  // nothing is needed from a silent worker any more
  }
  const bool has_failed = world_ == nullptr || world().first_cause().has_value();
  exit_world();
  if (!has_failed) {
    membership_.leave();
  }
}

}  // namespace millrace::remote
