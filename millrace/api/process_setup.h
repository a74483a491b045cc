// Process-wide settings that Trainer and run_program share. Not installed.
#pragma once

namespace millrace {

// Lists the models and datasets that the program added beside the builtin ones, so that
// configuration checks and `list` know them.
void update_catalog();

// Stops glibc from returning freed memory to the system. Faulting in the activations again in every
// step costs more than a small model's arithmetic.
void keep_freed_memory();

}  // namespace millrace
