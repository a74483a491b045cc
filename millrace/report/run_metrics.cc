#include "millrace/report/run_metrics.h"

#include <cerrno>
#include <filesystem>
#include <fstream>
#include <memory>
#include <string_view>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/error.h"
#include "millrace/base/file.h"

namespace millrace {

Value to_value(const StepEvent& event) {
  Value line = Value::map();
  line.set("event", Value::of("step"));
  line.set("step", Value::of(event.step));
  line.set("total_steps", Value::of(event.total_steps));
  line.set("epoch", Value::of(event.epoch));
  line.set("step_in_epoch", Value::of(event.step_in_epoch));
  line.set("steps_in_epoch", Value::of(event.steps_in_epoch));
  // JSON has no NaN: a loss that is not finite is null.
  line.set("loss", event.loss - event.loss == 0 ? Value::of(event.loss) : Value());
  line.set("samples", Value::of(event.samples));
  line.set("samples_per_s", Value::of(event.samples_per_s));
  line.set("time_left_s", Value::of(event.time_left_s));
  line.set("lr", Value::of(event.lr));
  if (event.gradient_norm) {
    const double norm = *event.gradient_norm;
    line.set("gradient_norm", norm - norm == 0 ? Value::of(norm) : Value());
  }
  return line;
}

Value to_value(const EvalEvent& event) {
  Value line = Value::map();
  line.set("event", Value::of("eval"));
  line.set("epoch", Value::of(event.epoch));
  line.set("step", Value::of(event.step));
  line.set("accuracy", Value::of(event.accuracy));
  line.set("loss", event.loss - event.loss == 0 ? Value::of(event.loss) : Value());
  line.set("correct", Value::of(event.correct));
  line.set("predictions", Value::of(event.predictions));
  line.set("samples", Value::of(event.samples));
  return line;
}

Value to_value(const CheckpointEvent& event) {
  Value line = Value::map();
  line.set("event", Value::of("checkpoint"));
  line.set("step", Value::of(event.step));
  line.set("path", Value::of(event.path));
  return line;
}

Value to_value(const DoneEvent& event) {
  Value line = Value::map();
  line.set("event", Value::of("done"));
  line.set("run_dir", Value::of(event.run_dir));
  line.set("steps", Value::of(event.steps));
  line.set("samples", Value::of(event.samples));
  line.set("train_s", Value::of(event.train_s));
  line.set("accuracy", Value::of(event.accuracy));
  line.set("interrupted", Value::of(event.interrupted));
  return line;
}

void rewind_metrics(const std::string& path, int64_t step) {
  if (!std::filesystem::exists(path)) {
    return;
  }
  const std::string text = read_file(path);
  std::string kept;
  int64_t last_step = 0;  // a note has no step: it belongs to the line before it
  std::string_view rest = text;
  for (int number = 1; rest.find('\n') != std::string_view::npos; ++number) {
    const std::string_view line = rest.substr(0, rest.find('\n') + 1);
    rest.remove_prefix(line.size());
    if (line.size() == 1) {
      continue;
    }
    try {
      const Document document = parse_json(line, path);
      Reader reader(document);
      last_step = reader.integer("step", last_step);
      if (last_step <= step && reader.text("event") != "done") {
        kept += line;
      }
    } catch (const Error& error) {
      throw Error(ErrorCode::kBadFile, error.message() + "; remove this line, then resume")
          .in_file(path, number);
    }
  }
  if (kept != text) {
    write_file_atomically(path, kept);
  }
}

Value note_value(const std::string& text) {
  Value line = Value::map();
  line.set("event", Value::of("note"));
  line.set("text", Value::of(text));
  return line;
}

Callback write_metrics(const std::string& path) {
  struct Log {
    std::ofstream file;
    double last_flush_s = 0;
  };
  const auto log = std::make_shared<Log>();
  log->file.open(path, std::ios::app);
  if (!log->file) {
    throw_write_error(path, errno);
  }
  const auto write = [log, path](const Value& line, bool flush) {
    log->file << to_json(line, -1) << '\n';
    const double now = monotonic_s();
    if (flush || now - log->last_flush_s > 1.0) {
      log->file.flush();
      log->last_flush_s = now;
    }
    if (!log->file) {
      throw_write_error(path, errno);
    }
  };
  const auto write_note = [write](const std::string& text) { write(note_value(text), true); };
  const auto write_event = [write](const auto& event) { write(to_value(event), true); };
  return {.on_note = write_note,
          .on_step = [write](const StepEvent& event) { write(to_value(event), false); },
          .on_eval = write_event,
          .on_checkpoint = write_event,
          .on_done = write_event,
          .on_stall = write_note};
}

}  // namespace millrace
