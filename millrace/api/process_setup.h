// Process-wide settings that Trainer and run_program share. Not installed.
#pragma once

namespace millrace {

// Lists the models and datasets that the program added beside the builtin ones, so that
// configuration checks and `list` know them.
void update_catalog();

}  // namespace millrace
