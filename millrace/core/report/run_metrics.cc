#include "millrace/core/report/run_metrics.h"

#include <cerrno>
#include <cmath>
#include <fstream>
#include <memory>

#include "millrace/base/file.h"
#include "millrace/base/value_list.h"

namespace millrace {

Value to_value(const StepEvent& event) {
  Value line = Value::map();
  line.set("event", Value::of("step"));
  line.set("step", Value::of(event.step));
  line.set("total_steps", Value::of(event.total_steps));
  line.set("epoch", Value::of(event.epoch));
  line.set("step_in_epoch", Value::of(event.step_in_epoch));
  line.set("steps_in_epoch", Value::of(event.steps_in_epoch));
  line.set("loss", finite_or_null(event.loss));
  line.set("samples", Value::of(event.samples));
  line.set("samples_per_s", Value::of(event.samples_per_s));
  line.set("time_left_s", Value::of(event.time_left_s));
  line.set("lr", finite_or_null(event.lr));
  if (event.gradient_norm) {
    line.set("gradient_norm", finite_or_null(*event.gradient_norm));
  }
  set_if_given(line, "loss_scale", event.loss_scale);
  if (event.skipped) {
    line.set("skipped", Value::of(true));
  }
  return line;
}

Value to_value(const EvalEvent& event) {
  Value line = Value::map();
  line.set("event", Value::of("eval"));
  line.set("epoch", Value::of(event.epoch));
  line.set("step", Value::of(event.step));
  line.set("accuracy", Value::of(event.accuracy));
  line.set("loss", finite_or_null(event.loss));
  line.set("correct", Value::of(event.correct));
  line.set("predictions", Value::of(event.predictions));
  line.set("samples", Value::of(event.samples));
  if (event.rmse) {
    line.set("rmse", finite_or_null(*event.rmse));
  }
  if (event.validation) {
    line.set("validation_accuracy", Value::of(event.validation->accuracy));
    line.set("validation_loss", finite_or_null(event.validation->loss));
  }
  return line;
}

Value to_value(const CheckpointEvent& event) {
  Value line = Value::map();
  line.set("event", Value::of("checkpoint"));
  line.set("step", Value::of(event.step));
  line.set("path", Value::of(event.path));
  return line;
}

Value to_value(const RecoveryEvent& event) {
  Value line = Value::map();
  line.set("event", Value::of("recovery"));
  line.set("method", Value::of(event.method));
  line.set("cause", Value::of(event.cause));
  line.set("step", Value::of(event.step));
  line.set("steps_lost", Value::of(event.steps_lost));
  line.set("workers", Value::of(event.workers));
  if (!event.lost_processes.empty()) {
    line.set("lost_processes", value_list(event.lost_processes));
  }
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
  if (event.rmse) {
    line.set("rmse", finite_or_null(*event.rmse));
  }
  return line;
}

Value note_value(const std::string& text) {
  Value line = Value::map();
  line.set("event", Value::of("note"));
  line.set("text", Value::of(text));
  return line;
}

Callback write_metrics(const std::string& path,
                       const std::function<std::string(const std::string&)>& reword) {
  const auto file = std::make_shared<std::ofstream>();
  const auto open = [file, path] {
    file->open(path, std::ios::app);
    if (!*file) {
      throw_write_error(path, errno);
    }
  };
  const auto write = [file, path](const Value& line) {
    if (!(*file << to_json(line, -1) + "\n" << std::flush)) {
      throw_write_error(path, errno);
    }
  };
  open();
  const auto write_note = [write, reword](const std::string& text) {
    write(note_value(reword ? reword(text) : text));
  };
  const auto write_event = [write](const auto& event) { write(to_value(event)); };
  const auto write_recovery = [file, path, open, write](const RecoveryEvent& event) {
    rewind_metrics(path, event.step);
    file->close();  // it may have been replaced
    open();
    write(to_value(event));
  };
  return {.on_note = write_note,
          .on_step = write_event,
          .on_eval = write_event,
          .on_checkpoint = write_event,
          .on_recovery = write_recovery,
          .on_done = write_event,
          .on_stall = write_note,
          .on_detail = write_note};
}

}  // namespace millrace
