#include "millrace/runtime/train/prepare/kernel_choice.h"

#include <fmt/format.h>

#include "millrace/comm/world_collectives.h"
#include "millrace/model/kernels/kernel.h"
#include "millrace/model/ops/cpu/product_choice.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

KernelChoices kernels_of_process_0(ResolvedRun& job, const Model& model,
                                   const PrepareOptions& options) {
  KernelChoices choices{job.config.train.kernels, own_instruction_set()};
  const std::optional<KernelChoices>& planned = job.plan.kernels;
  if (planned && choices.setting == CpuKernels::kAuto && planned->setting != CpuKernels::kAuto) {
    choices.setting = planned->setting;
    job.notes.push_back(fmt::format("the plan sets kernels = \"{}\"", to_string(choices.setting)));
  }
  std::optional<KernelChoices> recorded = planned;
  if (!recorded && options.resumed) {
    recorded = options.resumed->kernels.value_or(KernelChoices());
  }
  if (recorded) {
    choices.schedules = recorded->schedules;
  } else if (job.plan.stages.empty()) {
    choices.schedules =
        cached_schedules(job.config, model, options.cache_dir, options.callback.on_note);
  }
  if (choices.setting == CpuKernels::kLibtorch) {
    choices.schedules.clear();
  } else {
    const KernelTuning wanted{
        .products = recorded ? recorded->products : std::nullopt,
        .library_products = recorded ? recorded->library_products : ProductClasses()};
    const ProductChoice chosen = product_choice_of(&wanted);
    choices.products = chosen.kernel;
    choices.library_products = chosen.library_classes;
    if (wanted.products && wanted.products != choices.products) {
      job.add_important_note(fmt::format(
          "the plan's products ran on \"{}\" and now run on \"{}\", which rounds differently",
          to_string(*wanted.products), to_string(*choices.products)));
    }
  }
  if (recorded && !recorded->instruction_set.empty() &&
      recorded->instruction_set != choices.instruction_set) {
    job.add_important_note(
        fmt::format("the plan ran on {} kernels and now runs on {}, which may round differently",
                    recorded->instruction_set, choices.instruction_set));
  }
  if (!choices.schedules.empty()) {
    job.notes.push_back(fmt::format("tuned kernel schedules: {}, from the {}",
                                    choices.schedules.size(), recorded ? "plan" : "cache"));
  }
  return choices;
}

}  // namespace

bool records_kernels(const RunConfig& config, const Model& model) {
  return config.train.device == "cpu" && !config.emulates_model() && model.dtype() == at::kFloat;
}

std::string own_instruction_set() { return kernels::name_of(kernels::instruction_sets().back()); }

KernelSchedules cached_schedules(const RunConfig& config, const Model& model,
                                 const std::string& cache_dir,
                                 const std::function<void(const std::string&)>& warn) {
  for (const PreparationHooks& hooks : preparation_hooks()) {
    if (hooks.cached_schedules != nullptr && !cache_dir.empty() && records_kernels(config, model)) {
      return hooks.cached_schedules(model, cache_dir, warn);
    }
  }
  return {};
}

int64_t load_generated_kernels(const Model& model, const std::string& cache_dir,
                               const std::function<void(const std::string&)>& warn) {
  if (cache_dir.empty() || model.tuning.schedules.empty()) {
    return 0;
  }
  int64_t count = 0;
  for (const PreparationHooks& hooks : preparation_hooks()) {
    count += hooks.load_kernels != nullptr ? hooks.load_kernels(model, cache_dir, warn) : 0;
  }
  return count;
}

std::optional<KernelChoices> choose_kernels(ResolvedRun& job, Model& model,
                                            const PrepareOptions& options) {
  if (!records_kernels(job.config, model)) {
    return std::nullopt;
  }
  World* world = options.world;
  KernelChoices choices;
  if (world == nullptr || world->leads()) {
    choices = kernels_of_process_0(job, model, options);
  }
  if (world != nullptr && world->spans_processes()) {
    const Document shared =
        parse_json(broadcast(world, to_json(to_value(choices), -1), kPatienceS), "kernels");
    choices = kernel_choices_from(Reader(shared));
  }
  if (choices.setting != job.config.train.kernels) {
    job.config.train.kernels = choices.setting;
    model.kernels = choices.setting;
  }
  model.tuning.schedules = choices.schedules;
  model.tuning.products = choices.products;
  model.tuning.library_products = choices.library_products;
  // Processes may differ in what their caches hold, because generated code changes no bits.
  if (const int64_t count =
          load_generated_kernels(model, options.cache_dir, options.callback.on_note);
      count > 0) {
    job.notes.push_back(fmt::format("generated kernels: {}, from the cache", count));
  }
  return choices;
}

}  // namespace millrace
