"""Trainer under a launcher, on hosts that share no folder."""

import separate_hosts as cases
from training import only_with_full


def test_two_hosts_resume_compare_their_weights_and_keep_tied_gradients_off_the_link():
    cases.launch(2, cases.hosts_change_places, cases.damaged_weight_files, cases.tied_ends)


@only_with_full
def test_one_process_may_read_the_position_or_use_a_trainer_alone():
    cases.launch(
        2,
        cases.scripts_with_their_own_barriers,
        cases.a_position_read_alone,
        cases.a_position_read_in_a_new_run,
    )
