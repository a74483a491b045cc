#include "millrace/comm/launch/board_line.h"

#include "millrace/base/document.h"
#include "millrace/base/error_text.h"

namespace millrace {
namespace {

constexpr std::string_view kMark = "millrace-board ";

void copy_row(Reader row, JobBoard& board, int process) {
  board.set_phase(process, static_cast<JobPhase>(row.integer("phase")));
  if (row.has("first_rank")) {
    board.set_ranks(process, static_cast<int>(row.integer("first_rank")),
                    static_cast<int>(row.integer("last_rank")));
  }
  if (row.has("stages")) {
    board.set_stages(process, row.text("stages"));
  }
  if (row.has("step")) {
    board.set_step(process, row.integer("step"));
  }
  if (row.has("failure")) {
    board.set_failure(process, error_from_text(row.text("failure")));
  }
}

}  // namespace

std::string board_line(const JobBoard& board, int process) {
  Value row = Value::map();
  row.set("phase", Value::of(static_cast<int>(board.phase(process))));
  if (const auto ranks = board.ranks(process)) {
    row.set("first_rank", Value::of(ranks->first));
    row.set("last_rank", Value::of(ranks->second));
  }
  if (const std::string stages = board.stages(process); !stages.empty()) {
    row.set("stages", Value::of(stages));
  }
  if (const auto step = board.step(process)) {
    row.set("step", Value::of(*step));
  }
  if (const auto failure = board.failure(process)) {
    row.set("failure", Value::of(to_text(failure->error, JobBoard::kMaxFailureBytes)));
  }
  return std::string(kMark) + to_json(row, -1);
}

bool take_board_line(std::string_view line, JobBoard& board, int process) {
  if (!line.starts_with(kMark)) {
    return false;
  }
  try {
    const Document row = parse_json(line.substr(kMark.size()), "a job board entry");
    copy_row(Reader(row), board, process);
    return true;
  } catch (const Error&) {
    return false;
  }
}

}  // namespace millrace
