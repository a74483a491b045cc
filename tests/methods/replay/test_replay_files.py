"""`millrace replay` keeps its inputs."""

from commanding import assert_input_survives, write_inputs


def test_no_name_of_an_input_is_overwritten():
    write_inputs()
    assert_input_survives("replay run --trace", "run/profile.json")
