from commanding import millrace, plan_on_levels


def test_a_long_search_is_rejected():
    assert (
        "search steps"
        in millrace(plan_on_levels(65536), "--planner=dflop", "--batch=1048576", status=2).stderr
    )
