#include "millrace/methods/tune/report.h"

#include <fmt/format.h>

#include <utility>

#include "millrace/base/text.h"
#include "millrace/model/kernels/tuned.h"

namespace millrace::tune {

std::string task_text(const KernelTask& task) {
  if (task.op == TunedOperator::kMatmul) {
    const kernels::MatmulTask m = kernels::matmul_task(task);
    return fmt::format("matmul {}x{}x{} {}{}{}", m.size.rows, m.size.columns, m.size.depth,
                       m.left_transposed ? 'T' : 'N', m.right_transposed ? 'T' : 'N',
                       m.accumulates ? " +=" : "");
  }
  const kernels::ConvShape s = kernels::conv_task(task).shape;
  return fmt::format("{} {}x{}x{}x{} to {}, {}x{}{}", to_string(task.op), s.batch, s.in_channels,
                     s.height.size, s.width.size, s.out_channels, s.height.kernel, s.width.kernel,
                     s.height.stride > 1 ? fmt::format(" stride {}", s.height.stride) : "");
}

std::string records_table(const std::vector<TuningRecord>& records) {
  TextTable table({"task", "trials", "libtorch", "default", "tuned", "speedup", "code", "used"});
  for (const TuningRecord& record : records) {
    table.row({task_text(record.task), std::to_string(record.trials.size()),
               format_seconds(record.library_s), format_seconds(record.default_s),
               format_seconds(record.best.seconds),
               fmt::format("{:.2f}", record.default_s / record.best.seconds),
               record.generated ? "generated" : "precompiled", record.used ? "yes" : "no"});
  }
  return table.str();
}

Value summary_value(const TuningRecord& record) {
  Value value = to_value(record);
  value.set("trials", Value::of(static_cast<int64_t>(record.trials.size())));
  return value;
}

std::string comparison_table(const ComparisonReport& report) {
  const SearchComparison& found = report.comparison;
  TextTable table({"search", "share of the best", "trials to 90%", "trials to 95%"});
  for (const SearchResult& search : found.searches) {
    table.row({search.name, fmt::format("{:.3f}", search.share_reached),
               fmt::format("{}", search.trials_to_90), fmt::format("{}", search.trials_to_95)});
  }
  const TuningRecord& best = report.confirmed;
  return fmt::format(
      "{}: {} of {} schedules measured\n{}"
      "held-out Spearman: {:.2f} with the rank objective, {:.2f} with regression\n"
      "best: {}, {:.2f}x the default's speed, {:.2f}x libtorch's, {:.1f}x the naive loop's\n\n",
      task_text(best.task), format_count(found.measured), format_count(report.space_size),
      table.str(), found.rank_spearman, found.regression_spearman,
      format_seconds(best.best.seconds), best.default_s / best.best.seconds,
      best.library_s / best.best.seconds, report.naive_s / best.best.seconds);
}

Value to_value(const ComparisonReport& report) {
  const SearchComparison& found = report.comparison;
  Value value = summary_value(report.confirmed);
  value.set("trials", Value::of(found.measured));
  value.set("space_size", Value::of(report.space_size));
  value.set("naive_s", Value::of(report.naive_s));
  value.set("rank_spearman", Value::of(found.rank_spearman));
  value.set("regression_spearman", Value::of(found.regression_spearman));
  Value& searches = value.set("searches", Value::list());
  for (const SearchResult& search : found.searches) {
    Value item = Value::map();
    item.set("name", Value::of(search.name));
    item.set("share_reached", Value::of(search.share_reached));
    item.set("trials_to_90", Value::of(search.trials_to_90));
    item.set("trials_to_95", Value::of(search.trials_to_95));
    searches.push(std::move(item));
  }
  return value;
}

}  // namespace millrace::tune
