// millrace profile --kernels
#include <fmt/format.h>

#include "millrace/base/counted.h"
#include "millrace/base/file.h"
#include "millrace/cli/torch/profile_modes.h"
#include "millrace/core/report/progress.h"
#include "millrace/methods/kernel_profiler/torch/kernel_table.h"
#include "millrace/runtime/profiler/measure_cluster.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace::cli {

int profile_step_kernels(const ProfileArgs& args, const RunConfig& config, Workload& workload,
                         int64_t samples, Output& output) {
  const Callback progress = print_progress(output);
  KernelRequest request;
  request.model = &workload.model;
  request.dataset = workload.data.train.get();
  request.samples = samples;
  request.make_batch = profiled_batch_maker(config, workload);
  request.microbatches = config.parallel.microbatches;
  request.busy_ranks = config.parallel.workers;
  request.train = config.train;
  request.machine = machine_name();
  const std::string what =
      fmt::format("recording {} at {} x {} samples, {}", workload.model.name, request.microbatches,
                  request.samples, counted(request.busy_ranks, "busy worker"));
  request.progress = [&](double fraction) { progress.on_progress(what, fraction); };
  const KernelProfile profile = profile_kernels(request);
  output.end_progress();
  write_file_atomically(args.output, to_json(to_value(profile)) + "\n");
  output.document(to_value(profile));
  output.text(kernel_table(profile));
  output.text(fmt::format("written to {}\n", args.output));
  return 0;
}

}  // namespace millrace::cli
