"""Three hosts that share no folder."""

import separate_hosts as cases


def test_resuming():
    cases.launch(
        3,
        cases.hosts_change_places,
        cases.fit_moves_with_its_best_checkpoint,
        cases.checkpoints_that_cannot_be_resumed,
        cases.scripts_with_their_own_barriers,
        cases.a_position_read_alone,
    )


def test_processes_that_do_different_things():
    cases.launch(
        2,
        cases.a_reader_alone,
        cases.folders_with_other_names,
        cases.a_late_host_with_a_finished_run,
        cases.a_late_host_with_the_checkpoint,
        cases.init_weights_in_one_process,
        cases.a_base_that_a_callback_edits,
    )


def test_weights_memory_and_secrets():
    cases.launch(
        3,
        cases.damaged_weight_files,
        cases.initial_state,
        cases.tied_ends,
        cases.tied_ends_resume_and_shard,
        cases.tied_ends_stay_together_after_a_loss,
        cases.periodic_checkpoints_gather_nothing,
        cases.parallelize_needs_the_secret,
    )
