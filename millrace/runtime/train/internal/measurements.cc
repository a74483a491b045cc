#include "millrace/runtime/train/internal/measurements.h"

#include <fmt/format.h>

#include <algorithm>
#include <cctype>
#include <filesystem>
#include <set>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/base/counted.h"
#include "millrace/base/file.h"
#include "millrace/base/heap.h"
#include "millrace/base/text.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/device.h"
#include "millrace/model/float32_mode.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/model/passes/pipeline.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/profiler/fixed_costs.h"
#include "millrace/runtime/profiler/measure_cluster.h"
#include "millrace/runtime/profiler/measure_collectives.h"
#include "millrace/runtime/profiler/profile_model.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace::internal {
namespace {

// Bumped when what is measured, or how, changes: old cache entries are then ignored.
constexpr int kCacheVersion = 12;

// What an update reads and writes: the optimizer and the buffers of its state.
std::string optimizer_key(const TrainConfig& config) {
  return join(optimizer_state(config).buffers, "+") + " " + config.optimizer;
}

// A model that was passed in code has no options that tell its size.
std::string model_key(const Model& model, const Value& options) {
  std::string key = to_json(options, -1);
  if (model.converted != nullptr) {
    key += model.converted->manifest;
  }
  const TensorSpecs outputs = check_model(model);
  for (std::size_t l = 0; l < outputs.size(); ++l) {
    key += fmt::format(" {} {}", model.layers[l]->kind(), to_string(outputs[l]));
  }
  return fmt::format("{} {}", key, model.num_parameters());
}

// Converted models can take many seconds per microbatch, so they are profiled on fewer samples.
int64_t affordable_samples(const Model& model, int64_t samples, int threads) {
  constexpr double kMaxThreadFlops = 8e9;  // of the forward pass
  double flops = 1;
  for (const LayerPtr& layer : model.layers) {
    flops += model.converted == nullptr ? 0 : layer->forward_flops({});
  }
  const int64_t least = model.mixes_samples() ? 2 : 1;
  return std::min(samples,
                  std::max(least, static_cast<int64_t>(threads * kMaxThreadFlops / flops)));
}

Profile profile_of_model(const Document& document, const Model& model) {
  Profile profile = profile_from(document);
  if (layer_names(profile) != model.layer_names() || profile.dtype != dtype_name(model.dtype())) {
    throw Error(ErrorCode::kBadFile,
                fmt::format("this profile's layers or dtype are not those of {} in {}; make one "
                            "with `millrace profile`",
                            model.name, dtype_name(model.dtype())))
        .in_file(document.file);
  }
  for (std::size_t l = 0; l < model.layers.size(); ++l) {
    const std::vector<ParameterSpec> parameters = model.layers[l]->parameters();
    const std::vector<int64_t>& shape = profile.layers[l].weight_shape;
    if (!shape.empty() && !parameters.empty() && shape != parameters.front().shape) {
      throw Error(ErrorCode::kBadFile,
                  fmt::format("layer {} has weights of another shape in this profile; make one "
                              "with `millrace profile`",
                              in_quotes(profile.layers[l].name)))
          .in_file(document.file);
    }
  }
  return profile;
}

uint32_t crc32_of(const std::string& text) { return millrace::crc32_of(text.data(), text.size()); }

}  // namespace

// The machine's name is part of every key in the cache, so fixed costs get entries of their own.
Measurements::Measurements(const ResolvedRun& job, const PrepareOptions& options, TellNote note)
    : job_(job),
      options_(options),
      note_(std::move(note)),
      machine_((uses_fixed_costs() ? "fixed costs, " : "") + machine_name()) {}

std::string Measurements::cache_file(const std::string& what) const {
  std::string key;
  for (const char c : what) {
    const bool plain = std::isalnum(static_cast<unsigned char>(c)) != 0 || c == '.';
    key += plain ? c : '-';
  }
  return fmt::format("{}/{}-v{}.json", options_.cache_dir, key, kCacheVersion);
}

// A cached document, unless there is none, it is damaged, or a fresh one was asked for.
bool Measurements::from_cache(const std::string& file,
                              const std::function<void(const Document&)>& read) const {
  if (options_.cache_dir.empty() || options_.fresh || !std::filesystem::exists(file)) {
    return false;
  }
  try {
    read(read_document(file));
    return true;
  } catch (const Error&) {
    return false;  // measured again and overwritten
  }
}

// A cache that cannot be written costs time, not the run.
void Measurements::into_cache(const std::string& file, const Value& value) {
  if (options_.cache_dir.empty()) {
    return;
  }
  try {
    make_directories(options_.cache_dir);
    write_file_atomically(file, to_json(value) + "\n");
  } catch (const Error& error) {
    note_(fmt::format("the measurement was not cached: {}", error.what()));
  }
}

// One document for all processes: what the leading one finds, or else what it makes. `make` is
// called in every process, since measuring may need all.
Document Measurements::shared(const std::function<std::optional<Value>()>& find,
                              const std::function<Value()>& make) {
  const std::string kFile = "measurement";
  std::optional<Value> own = leads() ? find() : std::nullopt;
  if (!spans_processes()) {
    return parse_json(to_json(own ? *own : make(), -1), kFile);
  }
  std::string text = broadcast(options_.world, own ? to_json(*own, -1) : std::string(), kPatienceS);
  if (text.empty()) {
    const Value made = make();
    return_freed_memory();
    text = broadcast(options_.world, leads() ? to_json(made, -1) : std::string(), kPatienceS);
  }
  return parse_json(text, kFile);
}

Cluster Measurements::cluster() {
  const int workers = job_.config.parallel.workers;
  const std::string& device = job_.config.train.device;
  std::string key = fmt::format("cluster {} workers {}", machine_, workers);
  if (device != "cpu" && !spans_processes()) {
    std::string devices;
    for (int rank = 0; rank < workers; ++rank) {
      devices += device_identity(compute_device(device, rank));
    }
    key += fmt::format(" on {:08x}", crc32_of(devices));
  }
  const std::string file = cache_file(key);
  return cluster_from(shared(
      [&]() -> std::optional<Value> {
        if (uses_fixed_costs()) {
          return to_value(fixed_cluster(workers,
                                        spans_processes() ? options_.world->num_processes() : 1,
                                        job_.config.parallel.link_delay_s));
        }
        Cluster found;
        // A network is not known by its machines' names: between processes it is measured anew.
        const bool cached = !spans_processes() && from_cache(file, [&](const Document& document) {
          found = cluster_from(document);
        });
        return cached ? std::optional<Value>(to_value(found)) : std::nullopt;
      },
      [&] {
        options_.callback.on_detail(fmt::format("measuring transfers and all-reduce between {}",
                                                counted(workers, "worker")));
        if (spans_processes()) {
          return to_value(measure_cluster(*options_.world, machine_, device));
        }
        const Cluster found = measure_cluster(workers, machine_, device);
        into_cache(file, to_value(found));
        return to_value(found);
      }));
}

std::vector<CollectiveFit> Measurements::collectives(const std::string& collective) {
  if (options_.world->engine() == "nccl") {
    return {};  // the fits are of host tensors, so the measured links predict better
  }
  return collective_fits_from(shared(
      [] {
        // Without fits, the cluster's links predict the collectives.
        return uses_fixed_costs() ? std::optional(to_value(std::vector<CollectiveFit>()))
                                  : std::nullopt;
      },
      [&] {
        options_.callback.on_detail("measuring collectives between processes");
        return to_value(measure_collectives(*options_.world, collective,
                                            job_.cluster.levels.back().bandwidth_bytes_per_s));
      }));
}

SharedCores Measurements::shared_cores() const {
  const std::pair<int, std::string> own(num_usable_cores(), usable_cores_id());
  const auto of_process = all_gather(options_.world, own, kPatienceS);
  SharedCores cores;
  cores.num_cores = of_process.front().first;
  for (int rank = 0; rank < job_.config.parallel.workers; ++rank) {
    const int process = spans_processes() ? options_.world->process_of(rank) : 0;
    if (of_process[static_cast<std::size_t>(process)] == of_process.front()) {
      cores.ranks.push_back(rank);
    }
  }
  return cores;
}

// Ranks of this process that work: of the plan, once there is one. A process without any measures
// as one.
int Measurements::busy_here() const {
  if (!spans_processes()) {
    return job_.plan.stages.empty() ? job_.config.parallel.workers : job_.plan.num_used_ranks();
  }
  std::set<int> used;
  for (const PlanStage& stage : job_.plan.stages) {
    used.insert(stage.ranks.begin(), stage.ranks.end());
  }
  const std::vector<int>& here = options_.world->local_ranks();
  return std::max(1, static_cast<int>(std::count_if(here.begin(), here.end(), [&](int rank) {
                    return used.empty() || used.contains(rank);
                  })));
}

// World::device_place() of this process's first rank.
int Measurements::first_place() const {
  const World* world = options_.world;
  return world == nullptr ? 0 : world->device_place(world->local_ranks().front());
}

// Whatever changes a layer's time is part of the name; so are the shapes of the data.
std::string Measurements::profile_file(int64_t samples, int busy_ranks,
                                       const std::string& sizes) const {
  const RunConfig& config = job_.config;
  std::string others =
      spans_processes() ? fmt::format(" of {} processes", options_.world->num_processes()) : "";
  others += sizes;
  if (job_.threads > 1) {
    others += fmt::format(" threads {}", job_.threads);
  }
  if (config.train.precision != Precision::kFull) {
    others += " in " + to_string(config.train.precision);
  }
  if (config.train.kernels != CpuKernels::kAuto) {
    others += " kernels " + to_string(config.train.kernels);
  }
  if (const std::optional<ProductKernel> products = job_.model().tuning.products) {
    others += fmt::format(" on {} {:x}", to_string(*products),
                          job_.model().tuning.library_products.to_ullong());
  }
  if (const std::set<std::string> off = read_pass_switches().disabled; !off.empty()) {
    others += fmt::format(" without passes {:08x}",
                          crc32_of(join(std::vector(off.begin(), off.end()), ",")));
  }
  if (const KernelSchedules& tuned = job_.model().tuning.schedules; !tuned.empty()) {
    others += fmt::format(" tuned {:08x}",
                          crc32_of(to_json(to_value(KernelChoices{.schedules = tuned}), -1)));
  }
  for (const PreparationHooks& method : preparation_hooks()) {
    if (method.profile_key != nullptr) {
      others += method.profile_key(config, *job_.workload);
    }
  }
  if (!config.train.method_options.object.empty()) {
    others += fmt::format(" methods {:08x}", crc32_of(to_json(config.train.method_options, -1)));
  }
  if (job_.model().converted != nullptr) {
    others += " with frozen bytes";  // which the profiles of earlier releases lack
  }
  if (config.train.device != "cpu") {
    others += fmt::format(" on {} {}", config.train.device,
                          device_name(compute_device(config.train.device, first_place())));
    for (const int precision : float32_mode()) {
      others += fmt::format(" {}", precision);
    }
  }
  return cache_file(
      fmt::format("profile {} {:08x} {} {:08x} {} {} {} samples {} busy {}{}", job_.model().name,
                  crc32_of(model_key(job_.model(), config.model.options)), config.data.name,
                  crc32_of(to_string(job_.data().train->input())), config.train.dtype,
                  optimizer_key(config.train), machine_, samples, busy_ranks, others));
}

// The largest microbatch of a replica. Before there is a plan, only replicas that the configuration
// fixes divide it.
int64_t Measurements::samples_of_a_rank() const {
  const ParallelConfig& parallel = job_.config.parallel;
  int64_t parts = 1;
  if (!job_.plan.stages.empty()) {
    parts = make_schedule(job_.plan.schedule, schedule_config(job_.plan)).num_microbatches;
  } else if (const ScheduleBuiltin& schedule = *find_schedule(parallel.schedule).builtin;
             has_flush(schedule)) {
    if (parallel.plan == "data-parallel") {
      parts = parallel.workers / num_parts(job_);
    } else if (!parallel.replicas.empty()) {
      parts = std::ranges::min(parallel.replicas);
    }
    parts *= parallel.microbatches;
  }
  return (job_.config.train.batch - 1) / std::max<int64_t>(1, parts) + 1;
}

Profile Measurements::given_profile() {
  return profile_from(shared(
      [this] {
        return to_value(profile_of_model(read_document(options_.profile_file), job_.model()));
      },
      {}));
}

Profile Measurements::profile(int64_t samples) {
  if (!options_.profile_file.empty()) {
    return with_samples(given_profile(), samples);
  }
  if (const FullBatchPlanner* full_batch = find_full_batch_planner(job_.config)) {
    const int64_t rows =
        std::min({samples, full_batch->num_rows(*job_.workload), full_batch->most_profiled_rows});
    return with_samples(measured_profile(rows), samples);
  }
  const int64_t wanted = std::min(samples, samples_of_a_rank());
  const int64_t measured = affordable_samples(job_.model(), wanted, job_.threads);
  Profile profile = measured_profile(measured);
  if (measured == samples) {
    return profile;
  }
  const int64_t least = job_.model().mixes_samples() ? 2 : 1;  // batch norm may reject one sample
  // Plans with fewer replicas are compared with this one.
  if (measured == wanted && measured > least) {
    note_fixed_shares(profile, measured_profile(std::max(least, fewer_samples(measured))));
  }
  return with_samples(std::move(profile), samples);
}

Profile Measurements::measured_profile(int64_t samples) {
  // All processes must agree on what is known, so the key counts the ranks of all.
  const int used_ranks =
      job_.plan.stages.empty() ? job_.config.parallel.workers : job_.plan.num_used_ranks();
  const std::pair key(samples, job_.model().converted != nullptr ? 0 : used_ranks);
  if (const auto known = profiles_.find(key); known != profiles_.end()) {
    return known->second;
  }
  return profiles_[key] = shared_profile(samples, "", {});
}

Profile Measurements::probe(const std::vector<int64_t>& indices, const std::string& key) {
  return shared_profile(std::ssize(indices), " " + key, indices);
}

Profile Measurements::shared_profile(int64_t samples, const std::string& sizes,
                                     const std::vector<int64_t>& indices) {
  const int busy_ranks = busy_here();
  const std::string file = profile_file(samples, busy_ranks, sizes);
  return profile_from(shared(
      [&]() -> std::optional<Value> {
        Profile profile;
        const bool cached = from_cache(file, [&](const Document& document) {
          profile = profile_of_model(document, job_.model());
        });
        if (!cached) {
          return std::nullopt;
        }
        options_.callback.on_detail(fmt::format("profile of {} at {}: cached in {}",
                                                job_.model().name, counted(samples, "sample"),
                                                file));
        return to_value(profile);
      },
      // All processes measure at the same time, each with its own ranks, so that those that
      // share a machine are busy as in training; the leading one's figures hold.
      [&] { return measure_profile(file, samples, busy_ranks, indices); }));
}

Value Measurements::measure_profile(const std::string& file, int64_t samples, int busy_ranks,
                                    const std::vector<int64_t>& indices) {
  const std::string what =
      fmt::format("profiling {} at {}, {}{}", job_.model().name, counted(samples, "sample"),
                  counted(busy_ranks, "busy worker"),
                  job_.threads > 1 ? fmt::format(" with {} threads", job_.threads) : "");
  options_.callback.on_detail(what);
  ProfileRequest request;
  request.model = &job_.model();
  request.dataset = job_.data().train.get();
  request.samples = samples;
  request.make_batch = profiled_batch_maker(job_.config, *job_.workload);
  request.busy_ranks = busy_ranks;
  request.threads = job_.threads;
  request.train = job_.config.train;
  request.place = first_place();
  request.machine = machine_;
  request.indices = indices;
  request.timed = !uses_fixed_costs();
  constexpr double kProbeShare = 0.2;  // several probes make one profile
  request.seconds = options_.profile_s * (indices.empty() ? 1 : kProbeShare);
  if (job_.model().converted != nullptr) {
    constexpr double kLimitShare = 2.5;
    constexpr double kMostLimitS = 1;
    request.limit_s =
        std::max(request.seconds, std::min(kMostLimitS, kLimitShare * request.seconds));
  }
  if (spans_processes()) {
    request.patience = 1;  // who goes on alone measures a machine that is no longer busy
    for (const int rank : job_.cores.ranks) {
      request.other_ranks += options_.world->process_of(rank) == options_.world->process() ? 0 : 1;
    }
  }
  request.peak =
      job_.model().converted != nullptr && busy_ranks == 1 && job_.threads > 1;  // for may_gain()
  request.progress = [this, what](double fraction) {
    if (options_.callback.should_stop()) {
      throw Error(ErrorCode::kInterrupted, "interrupted");
    }
    options_.callback.on_progress(what, fraction);
  };
  const Profile found = profile_model(request);
  Value profile = to_value(request.timed ? found : with_fixed_costs(found));
  if (leads()) {
    into_cache(file, profile);
  }
  return profile;
}

}  // namespace millrace::internal
