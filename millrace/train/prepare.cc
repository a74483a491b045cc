#include "millrace/train/prepare.h"

#include <fmt/format.h>

#include <string>
#include <utility>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/core/world_place.h"
#include "millrace/model/device.h"
#include "millrace/model/emulated.h"
#include "millrace/train/internal/measurements.h"
#include "millrace/train/internal/planning.h"
#include "millrace/train/internal/run_checks.h"

namespace millrace {
namespace {

// The size that the note on collectives speaks of.
constexpr double kNotedBytes = 4e6;

class Preparation {
 public:
  Preparation(const RunConfig& config, const PrepareOptions& options)
      : options_(options),
        measurements_(job_, options_, tell()),
        planning_(
            job_, options_.world, [this](int64_t samples) { return profile_for(samples); },
            tell()) {
    job_.config = config;
  }

  Job run() {
    internal::check_names(job_.config);
    compute_device(train().device, 0);  // refuses one that is not there
    load_data_and_model(job_.config, job_);
    planning_.check();
    make_cluster();
    make_reductions();
    if (computes_on_cores()) {
      job_.cores = measurements_.shared_cores();
    }
    planning_.plan();
    planning_.add_alternatives();
    return std::move(job_);
  }

 private:
  const ParallelConfig& parallel() const { return job_.config.parallel; }
  const TrainConfig& train() const { return job_.config.train; }
  bool spans_processes() const {
    return options_.world != nullptr && options_.world->spans_processes();
  }

  bool computes_on_cores() const {
    return train().device == "cpu" && !job_.config.emulates_model();
  }

  internal::TellNote tell() const {
    return [sink = options_.sink](const std::string& text) {
      if (sink != nullptr) {
        sink->on_note(text);
      }
    };
  }

  Profile profile_for(int64_t samples) {
    // Times are scaled by samples wherever a profile is used.
    return job_.emulation && job_.emulation->profile ? *job_.emulation->profile
                                                     : measurements_.profile(samples);
  }

  // The cluster of the prediction and, where [emulate] stands, of the run.
  void make_cluster() {
    const std::optional<EmulateConfig>& emulate = job_.config.emulate;
    const bool given = parallel().cluster != "auto";
    if (!given && job_.config.emulates_model()) {
      job_.cluster = free_cluster(parallel().workers);
    } else {
      find_cluster();
    }
    if (!emulate) {
      return;
    }
    job_.cluster = emulated_cluster(*emulate, std::move(job_.cluster));
    if (job_.config.emulates_model()) {
      // Real actions have a real overhead, which nobody emulates.
      job_.cluster.action_overhead_s = 0;
    }
    job_.emulation = emulation_config(*emulate, job_.cluster, !given);
    job_.notes.push_back(emulation_note());
  }

  void find_cluster() {
    if (parallel().cluster != "auto") {
      job_.cluster = cluster_from(read_document(parallel().cluster));
      if (job_.cluster.num_devices() < parallel().workers) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("{} devices for [parallel] workers = {}",
                                job_.cluster.num_devices(), parallel().workers))
            .in_file(parallel().cluster);
      }
      return;
    }
    job_.cluster = measurements_.cluster();
  }

  std::string emulation_note() const {
    const EmulateConfig& emulate = *job_.config.emulate;
    std::string text = "emulated devices and links: all times are theirs";
    if (emulate.time_scale != 1) {
      text += fmt::format(", and last {:g} times as long here", emulate.time_scale);
    }
    if (job_.config.emulates_model()) {
      text += "; the model stands for the profile's, its losses mean nothing";
    }
    return text;
  }

  void make_reductions() {
    find_codec(parallel().codec);
    const bool encodes = parallel().codec != "none";
    if (!spans_processes()) {
      if (encodes) {
        job_.notes.push_back(
            fmt::format("codec {} is of no use here: ranks of one process sum in its memory, and "
                        "nothing is encoded",
                        parallel().codec));
      }
      return;
    }
    if (encodes && train().dtype != "float32") {
      throw Error(ErrorCode::kUnsupported,
                  fmt::format("codec {} encodes float32, and this run's dtype is {}",
                              parallel().codec, train().dtype))
          .at_key("parallel.codec");
    }
    std::shared_ptr<const Codec> made;
    if (encodes) {
      made = make_codec(parallel());
    }
    job_.reductions = std::make_shared<Reductions>(
        job_.cluster, parallel().workers, options_.world->num_processes(), parallel().collective,
        std::move(made),
        parallel().cluster == "auto" ? measurements_.collectives() : std::vector<CollectiveFit>());
    const auto elements = static_cast<int64_t>(kNotedBytes / 4);
    std::vector<int> leaders;
    for (int process = 0; process < options_.world->num_processes(); ++process) {
      leaders.push_back(
          ranks_of_process(parallel().workers, options_.world->num_processes(), process).front());
    }
    const TimedCollective chosen = job_.reductions->choose(leaders, elements, 4);
    job_.notes.push_back(fmt::format("between processes {} of gradients are summed in {} by {}",
                                     format_bytes(kNotedBytes), format_seconds(chosen.seconds),
                                     chosen.name));
  }

  const PrepareOptions options_;
  Job job_;
  internal::Measurements measurements_;
  internal::Planning planning_;
};

}  // namespace

void load_data_and_model(const RunConfig& config, Job& job) {
  const DataEntry& data = find_dataset(config.data.name);
  Document data_options{"[data]", config.data.options};
  Reader data_reader(data_options);
  job.data = data.make(data_reader, config.train.seed);
  data_reader.finish();
  if (config.emulates_model()) {
    const Profile profile = profile_from(read_document(config.emulate->profile));
    TensorSpec input = job.data.train->input();
    input.dtype = float_dtype(config.train.dtype);
    job.model = emulated_model(profile, config.emulate->shrink.value_or(default_shrink(profile)),
                               input, job.data.train->num_classes());
    check_model(job.model);
    return;
  }
  const ModelEntry& model = find_model(config.model.name);
  Document model_options{"[model]", config.model.options};
  Reader model_reader(model_options);
  ModelRequest request{.options = model_reader,
                       .input = job.data.train->input(),
                       .num_classes = job.data.train->num_classes()};
  request.dtype = float_dtype(config.train.dtype);
  if (at::isFloatingType(request.input.dtype)) {
    request.input.dtype = request.dtype;
  }
  job.model = model.make(request);
  model_reader.finish();
  check_model(job.model);
  // Floating targets come in the model's dtype, whichever that is.
  TensorSpec target = job.data.train->target();
  if (at::isFloatingType(target.dtype) && at::isFloatingType(job.model.target.dtype)) {
    target.dtype = job.model.target.dtype;
  }
  if (job.model.target != target) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("the model \"{}\" learns targets of {}, but those of the data \"{}\" "
                            "are {}; choose data that fits the model",
                            config.model.name, to_string(job.model.target), config.data.name,
                            to_string(target)))
        .at_key("data");
  }
}

Job prepare(const RunConfig& config, const PrepareOptions& options) {
  return Preparation(config, options).run();
}

double predict_epoch_s(const Job& job, int64_t num_steps) {
  PlanSimulation run = job.simulated_as;
  run.num_steps = num_steps;
  return simulate_plan(job.plan, job.profile, job.cluster, job.config.train.batch, run)
      .trace.window_s;
}

}  // namespace millrace
