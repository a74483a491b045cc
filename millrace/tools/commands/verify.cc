// millrace verify: a configuration against one process.
#include "millrace/tools/verify/verify.h"

#include <fmt/format.h>

#include <array>
#include <cmath>
#include <cstdlib>
#include <exception>

#include "millrace/base/counted.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/core/report/progress.h"
#include "millrace/model/device.h"
#include "millrace/planning/config/load.h"
#include "millrace/planning/config/parse.h"
#include "millrace/planning/config/process_workers.h"
#include "millrace/runtime/train/membership.h"
#include "millrace/tools/commands/commands.h"

namespace millrace::cli {
namespace {

struct Part {
  const char* name;
  int64_t MemoryUse::*bytes;
};
constexpr std::array<Part, 4> kParts = {{{"weight", &MemoryUse::weight_bytes},
                                         {"gradient", &MemoryUse::gradient_bytes},
                                         {"optimizer", &MemoryUse::optimizer_bytes},
                                         {"stash", &MemoryUse::stash_bytes}}};

Value codec_losses_value(const CodecLosses& losses) {
  const auto list = [](const std::vector<double>& numbers) {
    Value values = Value::list();
    for (const double number : numbers) {
      values.push(finite_or_null(number));
    }
    return values;
  };
  Value value = Value::map();
  value.set("codecs", Value::of(losses.codecs));
  value.set("with", list(losses.with));
  value.set("without", list(losses.without));
  return value;
}

// The first and the last step.
std::string codec_losses_text(const CodecLosses& losses) {
  const auto line = [&losses](std::size_t step) {
    const double with = losses.with.at(step);
    const double without = losses.without.at(step);
    return fmt::format("loss of step {}: {:.5g} with {}, {:.5g} without ({:+.2f}%)\n", step, with,
                       losses.codecs, without, 100 * (with - without) / std::abs(without));
  };
  return line(0) + (losses.with.size() > 1 ? line(losses.with.size() - 1) : "");
}

Value to_value(const VerifyResult& result) {
  Value value = Value::map();
  value.set("equal", Value::of(result.equal));
  value.set("steps", Value::of(result.steps));
  value.set("max_relative_difference", finite_or_null(result.max_relative_difference));
  value.set("tolerance", Value::of(result.tolerance));
  value.set("oracle", Value::of(result.oracle));
  value.set("compared_tensors", Value::of(result.compared));
  Value first;
  if (result.first_difference) {
    const Difference& difference = *result.first_difference;
    first = Value::map();
    first.set("step", Value::of(difference.step));
    first.set("stage", Value::of(difference.stage));
    first.set("layer", Value::of(difference.layer));
    first.set("what", Value::of(difference.what));
  }
  value.set("first_difference", first);
  value.set("notes", value_list(result.notes));
  value.set("covered", value_list(result.covered));
  value.set("not_covered", value_list(result.not_covered));
  Value memory = Value::list();
  for (const VerifiedMemory& rank : result.memory) {
    Value item = Value::map();
    item.set("rank", Value::of(rank.rank));
    for (const Part& part : kParts) {
      item.set(fmt::format("measured_{}_bytes", part.name), Value::of(rank.measured.*part.bytes));
      item.set(fmt::format("predicted_{}_bytes", part.name), Value::of(rank.predicted.*part.bytes));
    }
    memory.push(std::move(item));
  }
  value.set("memory", std::move(memory));
  value.set("codec_losses",
            result.codec_losses ? codec_losses_value(*result.codec_losses) : Value());
  return value;
}

// "measured / predicted" of each part.
std::string memory_table(const VerifyResult& result) {
  TextTable table({"memory, measured / predicted", "weights", "gradients", "optimizer", "stash"});
  for (const VerifiedMemory& rank : result.memory) {
    std::vector<std::string> cells = {fmt::format("rank {}", rank.rank)};
    for (const Part& part : kParts) {
      cells.push_back(fmt::format("{} / {}",
                                  format_bytes(static_cast<double>(rank.measured.*part.bytes)),
                                  format_bytes(static_cast<double>(rank.predicted.*part.bytes))));
    }
    table.row(cells);
  }
  return table.str();
}

void print_result(const VerifyResult& result, Output& output) {
  output.end_progress();
  output.document(to_value(result));
  for (const std::string& note : result.notes) {
    output.text((note.starts_with("warning: ") ? "" : "note: ") + note + "\n");
  }
  output.text(fmt::format("reference: {}; {}\n", result.oracle,
                          result.tolerance == 0
                              ? std::string("bit for bit")
                              : fmt::format("within {:g} of {}", result.tolerance, result.scale)));
  output.text(memory_table(result));
  for (const std::string& text : result.covered) {
    output.text("covered: " + text + "\n");
  }
  for (const std::string& text : result.not_covered) {
    output.text("not covered: " + text + "\n");
  }
  if (result.codec_losses) {
    output.text(codec_losses_text(*result.codec_losses));
  }
  if (result.equal) {
    output.text(fmt::format("equal: {}, {}, largest difference {:.3g}\n",
                            counted(result.steps, "step"), counted(result.compared, "comparison"),
                            result.max_relative_difference));
    return;
  }
  const Difference& first = *result.first_difference;
  output.text(
      fmt::format("NOT equal: the first difference is the {} of layer {} (stage {}) in step {}: "
                  "{:.3g} relative; "
                  "largest over {} {:.3g}\n",
                  first.what, first.layer, first.stage, first.step, first.relative,
                  counted(result.steps, "step"), result.max_relative_difference));
}

// Joins the other processes, verifies, and prints in process 0.
bool join_and_verify(const VerifyArgs& args, int num_processes, Membership& membership,
                     Output& output) {
  const RunConfig config =
      with_process_workers(read_run_config(args.run.config, args.run.set), num_processes);
  compute_device(config.train.device, 0);  // loads CUDA before the processes connect
  const VerifyOptions options{
      .steps = args.steps,
      .fault = args.fault.empty() ? Break::kNothing : parse_break(args.fault),
      .as_configured = args.as_configured,
      .check_backward = true,
      .membership = &membership};
  const std::string flags = fmt::format("--steps {}\n--break {}\n--as-configured {}\n", args.steps,
                                        args.fault, args.as_configured);
  membership.join(config.parallel, config.parallel.timeout(),
                  flags + to_toml(millrace::to_value(config)));
  membership.at(JobPhase::kPreparing);
  Callback callback = print_progress(output);
  callback.on_heartbeat = [&membership](RunPhase /*phase*/, int64_t step) {
    membership.at_step(step);
    membership.at(JobPhase::kTraining);
  };
  const VerifyResult result = verify(
      config, {.cache_dir = default_cache_dir(), .fresh = args.run.fresh, .callback = callback},
      options);
  if (membership.leads()) {
    print_result(result, output);
  }
  return result.equal;
}

}  // namespace

int run_verify_command(const Options& options, Output& output) {
  const VerifyArgs& args = options.verify;
  const WorldPlace place = find_world({.engine = args.launch.backend}, std::getenv);
  if (place.process != 0) {
    output.silence();
  }
  Membership membership(place);
  try {
    const bool equal = join_and_verify(args, place.num_processes, membership, output);
    membership.leave();
    // Launchers end all processes when one fails, so only the one that printed reports it.
    return equal || !membership.leads() ? 0 : 1;
  } catch (const std::exception& exception) {
    const Error error = as_error(exception);
    if (membership.fail(error)) {
      return exit_status_of(error);
    }
    throw;
  }
}

}  // namespace millrace::cli
