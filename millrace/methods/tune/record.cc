#include "millrace/methods/tune/record.h"

#include <utility>

#include "millrace/core/limits.h"

namespace millrace::tune {
namespace {

double positive_seconds(Reader& reader, const char* key) {
  const double seconds = bounded_seconds(reader, key);
  if (seconds < 1 / kSecondsLimit) {
    throw reader.error(key, "expected a positive time");
  }
  return seconds;
}

Trial trial_from(Reader reader, TunedOperator op) {
  const Trial trial{kernel_knobs_from(reader.object("schedule"), op),
                    positive_seconds(reader, "time_s")};
  reader.finish();
  return trial;
}

Value trial_value(const Trial& trial, TunedOperator op) {
  Value object = Value::map();
  object.set("schedule", millrace::to_value(trial.knobs, op));
  object.set("time_s", Value::of(trial.seconds));
  return object;
}

}  // namespace

TuningRecord tuning_record_from(const Document& document) {
  Reader reader(document);
  expect_artifact(reader, "tuning", 1);
  TuningRecord record;
  record.task = kernel_task_from(reader);
  record.best = trial_from(reader.object("best"), record.task.op);
  record.default_s = positive_seconds(reader, "default_s");
  record.library_s = positive_seconds(reader, "library_s");
  record.used = reader.boolean("used");
  record.compiled = reader.count("compiled", 0, 0);
  record.generated = reader.boolean("generated", false);
  for (const Reader& item : reader.objects("trials")) {
    record.trials.push_back(trial_from(item, record.task.op));
  }
  reader.finish();
  return record;
}

Value to_value(const TuningRecord& record) {
  Value root = Value::map();
  root.set("artifact", Value::of("tuning"));
  root.set("version", Value::of(1));
  Value task = millrace::to_value(record.task);
  for (auto& member : task.object) {
    root.set(member.first, std::move(member.second));
  }
  root.set("best", trial_value(record.best, record.task.op));
  root.set("default_s", Value::of(record.default_s));
  root.set("library_s", Value::of(record.library_s));
  root.set("used", Value::of(record.used));
  if (record.compiled > 0 || record.generated) {  // earlier releases reject these keys
    root.set("compiled", Value::of(record.compiled));
    root.set("generated", Value::of(record.generated));
  }
  Value& trials = root.set("trials", Value::list());
  for (const Trial& trial : record.trials) {
    trials.push(trial_value(trial, record.task.op));
  }
  return root;
}

}  // namespace millrace::tune
