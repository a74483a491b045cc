// A process that was started over ssh shares no memory with its launcher. It keeps a JobBoard of
// its own and prints its row of it among its other lines; the launcher copies these onto the job's
// board and shows nobody. Any thread.
#pragma once

#include <string>
#include <string_view>

#include "millrace/comm/launch/job_board.h"

namespace millrace {

// Set by a launcher that reads such lines.
inline constexpr const char* kBoardLinesVariable = "MILLRACE_BOARD_LINES";

// Phase, ranks, stages, step and failure of a process, in one line without its end.
std::string board_line(const JobBoard& board, int process);

// Writes on `board` what such a line says. False for any other line, one that was cut short
// included.
bool take_board_line(std::string_view line, JobBoard& board, int process);

}  // namespace millrace
