// millrace generate
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <exception>
#include <filesystem>
#include <optional>
#include <utility>

#include "millrace/api/saved_run.h"
#include "millrace/base/counted.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/cli/torch/warnings.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/methods/diffusion/generate_args.h"
#include "millrace/methods/diffusion/torch/image_grid.h"
#include "millrace/methods/diffusion/torch/sampling.h"
#include "millrace/runtime/checkpoint/safetensors.h"
#include "millrace/runtime/train/membership.h"

namespace millrace::cli {
namespace {

SamplingOptions sampling_options(const GenerateArgs& args) {
  return {.method = args.method,
          .images = args.images,
          .steps = args.steps,
          .warmup_steps = args.warmup_steps,
          .patches = args.patches.value_or(args.num_workers()),
          .seed = static_cast<uint64_t>(args.seed),
          .threads = args.threads,
          .timeout_s = static_cast<double>(args.timeout_s)};
}

// What all processes must agree on, one line each.
std::string shared_sampling_settings(const SamplingOptions& options, int64_t checkpoint_step) {
  return fmt::format(
      "--method {}\n--images {}\n--steps {}\n--warmup-steps {}\n--patches {}\n--seed {}\n"
      "checkpoint of step {}\n",
      options.method, options.images, options.steps, options.warmup_steps, options.patches,
      options.seed, checkpoint_step);
}

// A multiple of the classes, so that each column shows one class.
int64_t grid_columns(int64_t images, int64_t classes) {
  const double side = std::sqrt(static_cast<double>(images));
  const auto repeats = static_cast<int64_t>(std::ceil(side / static_cast<double>(classes)));
  return std::min(images, repeats * classes);
}

// Empty if only the tensors are written.
std::string grid_path(const GenerateArgs& args) {
  return args.output.empty() && args.tensors.empty() ? "samples.png" : args.output;
}

void check_sampled_files(const GenerateArgs& args, const Predictor& run, Warnings& warnings) {
  run.check_output(grid_path(args));
  run.check_output(args.tensors);
  const auto resolved = [](const std::string& path) {
    std::error_code ignored;
    return std::filesystem::weakly_canonical(std::filesystem::absolute(path, ignored), ignored);
  };
  if (!args.output.empty() && !args.tensors.empty() &&
      resolved(args.output) == resolved(args.tensors)) {
    throw Error(ErrorCode::kInvalidArgument, "--out and --tensors name the same file")
        .in_file(args.output);
  }
  warnings.check_name(args.output, "PNG", {".png"});
  warnings.check_name(args.tensors, "safetensors", {".safetensors"});
}

void write_sampled_files(const GenerateArgs& args, const SampledImages& sampled,
                         const Dataset& data, Output& output, Value& document) {
  if (!args.tensors.empty()) {
    const std::vector<NamedTensor> tensors = {{"images", "", sampled.images},
                                              {"noise", "", sampled.noise},
                                              {"labels", "", sampled.labels}};
    write_file_atomically(args.tensors, encode_safetensors(tensors));
    document.set("tensors", Value::of(args.tensors));
    output.text(fmt::format("wrote {}\n", args.tensors));
  }
  if (const std::string path = grid_path(args); !path.empty()) {
    write_file_atomically(path, encode_image_grid(sampled.images, data.pixel_range(),
                                                  grid_columns(args.images, data.num_classes())));
    document.set("path", Value::of(path));
    output.text(fmt::format("wrote {}\n", path));
  }
}

Value report_sampling(const GenerateArgs& args, const SampledImages& sampled, Output& output) {
  Value document = Value::map();
  document.set("method", Value::of(args.method));
  document.set("seconds", Value::of(sampled.seconds));
  output.text(fmt::format("{}: {} in {}, {}\n", args.method, counted(args.images, "image"),
                          counted(args.steps, "step"), format_seconds(sampled.seconds)));
  if (sampled.simulated_efficiency) {
    document.set("simulated_efficiency", Value::of(*sampled.simulated_efficiency));
    output.text(fmt::format("simulated pipeline efficiency {:.1f}%\n",
                            100 * *sampled.simulated_efficiency));
  }
  TextTable table({"rank", "parameters", "keys and values", "sent", "received"});
  Value ranks = Value::list();
  int number = 0;
  for (const SamplingUsage& usage : sampled.ranks) {
    Value rank = Value::map();
    std::vector<std::string> cells = {std::to_string(number++)};
    const auto add_bytes = [&](const char* key, int64_t bytes) {
      rank.set(key, Value::of(bytes));
      cells.push_back(format_bytes(static_cast<double>(bytes)));
    };
    add_bytes("parameter_bytes", usage.parameter_bytes);
    add_bytes("cache_bytes", usage.cache_bytes);
    add_bytes("sent_bytes", usage.sent_bytes);
    add_bytes("received_bytes", usage.received_bytes);
    ranks.push(std::move(rank));
    table.row(std::move(cells));
  }
  document.set("ranks", std::move(ranks));
  output.text(table.str());
  return document;
}

void join_and_generate(const GenerateArgs& args, Membership& membership, Output& output) {
  Predictor run(args.dir);
  const SamplingOptions options = sampling_options(args);
  membership.join(args.num_workers(), options.timeout_s,
                  shared_sampling_settings(options, run.step()));
  Warnings warnings(output);
  if (membership.leads()) {
    warnings.add(run.notes());
    check_sampled_files(args, run, warnings);
  }
  membership.at(JobPhase::kEvaluating);
  std::optional<InprocWorld> threads;
  World* world = membership.world();
  if (world == nullptr) {
    world = &threads.emplace(args.num_workers(), options.timeout_s);
  }
  const SampledImages sampled = sample_images(
      run.model(), [&run](const std::string& name) { return run.read_tensor(name); }, *world,
      options);
  if (membership.leads()) {
    Value document = report_sampling(args, sampled, output);
    write_sampled_files(args, sampled, *run.dataset(), output, document);
    warnings.add_to(document);
    output.document(document);
  }
}

}  // namespace

int run_generate(const CommandArgs& parsed, Output& output) {
  const auto& args = dynamic_cast<const GenerateArgs&>(parsed);
  Membership membership(find_world({.engine = args.launch.backend}, std::getenv));
  try {
    join_and_generate(args, membership, output);
    membership.leave();
    return 0;
  } catch (const std::exception& exception) {
    const Error error = as_error(exception);
    if (membership.fail(error)) {
      return exit_status_of(error);
    }
    throw;
  }
}

}  // namespace millrace::cli
