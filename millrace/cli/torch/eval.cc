// millrace eval
#include <fmt/format.h>

#include <utility>

#include "millrace/api/trainer.h"
#include "millrace/base/text.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/core/report/brief.h"
#include "millrace/core/report/run_metrics.h"

namespace millrace::cli {

int run_eval(const EvalArgs& args, Output& output) {
  const auto [checkpoint, event, notes] = evaluate_checkpoint(args.dir);
  Value document = to_value(event);
  Value listed = Value::list();
  for (const std::string& note : notes) {
    listed.push(Value::of(note));
    output.text(fmt::format("note: {}\n", note));
  }
  if (!notes.empty()) {
    document.set("notes", std::move(listed));
  }
  output.document(document);
  if (event.rmse) {
    output.text(fmt::format("{} at step {}: test RMSE {}, loss {:.4f}\n", checkpoint, event.step,
                            format_rmse(*event.rmse), event.loss));
    return 0;
  }
  if (event.predictions == 0) {
    output.text(
        fmt::format("{} at step {}: test loss {:.4f}\n", checkpoint, event.step, event.loss));
    return 0;
  }
  output.text(fmt::format("{} at step {}: test accuracy {:.2f}% ({} of {}), loss {:.4f}\n",
                          checkpoint, event.step, 100 * event.accuracy, format_count(event.correct),
                          format_count(event.predictions), event.loss));
  if (event.validation) {
    output.text(fmt::format("validation accuracy {:.2f}%, loss {:.4f}\n",
                            100 * event.validation->accuracy, event.validation->loss));
  }
  return 0;
}

}  // namespace millrace::cli
