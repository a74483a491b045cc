// millrace train
#include <csignal>
#include <cstdlib>
#include <exception>
#include <optional>
#include <string>

#include "millrace/api/trainer.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/restart.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/membership.h"

namespace millrace::cli {
namespace {

// A process that got no signal itself was stopped by the others.
int interrupted_status() { return 128 + (stop_signal() != 0 ? stop_signal() : SIGTERM); }

}  // namespace

int run_train(const TrainArgs& args, Output& output) {
  const Callback stop = stop_on_signals();
  const WorldPlace place = find_world({.engine = args.launch.backend}, std::getenv);
  if (place.process != 0) {
    output.silence();
  }
  bool training_began = false;
  std::optional<Trainer> trainer;
  try {
    const RunConfig config = read_run_config(args.run.config, all_settings(args));
    if (const std::string note = foreign_launcher_note(place, config.parallel); !note.empty()) {
      output.text(note + "\n");
    }
    trainer.emplace(config, TrainerOptions{.run_dir = args.run_dir,
                                           .resume = args.resume,
                                           .backend = args.launch.backend,
                                           .fresh = args.run.fresh,
                                           .profile = args.profile,
                                           .recover_from_errors = false});
    trainer->add_observer(stop);
    trainer->add_observer(print_progress(
        output, args.verbose || args.dry_run ? Verbosity::kVerbose : Verbosity::kBrief));
    trainer->add_observer(
        {.on_heartbeat = [&training_began](RunPhase, int64_t) { training_began = true; }});
    int status = 0;
    if (args.dry_run) {
      output.document(to_value(trainer->plan()));
    } else if (trainer->fit().interrupted) {
      status = interrupted_status();
    }
    trainer->close();
    return status;
  } catch (const std::exception& exception) {
    const Error error = as_error(exception);
    if (error.code() == ErrorCode::kInterrupted && stop.should_stop()) {
      output.text("interrupted before training: no run folder was made\n");
      return interrupted_status();
    }
    if (trainer) {
      trainer->abort(error);  // the launcher would take an unreported error for a crash
    }
    if (trainer ? trainer->launcher_has_error() : Membership(place).fail(error)) {
      return exit_status_of(error);
    }
    if (error.code() == ErrorCode::kTimeout && !training_began && place.num_processes > 1) {
      throw with_world_origin(error, std::getenv);
    }
    throw;
  }
}

}  // namespace millrace::cli
