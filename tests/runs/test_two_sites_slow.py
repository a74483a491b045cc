"""FusionLLM's remote autodiff between four processes, placed by OP-Fence on two sites."""

from pathlib import Path

from runs import answer

EXAMPLES = Path(__file__).parents[2] / "examples"


def test_gradients_equal_those_of_the_whole_model():
    Path("run.toml").write_text((EXAMPLES / "ada_top_k.toml").read_text().replace("[emulate]", ""))
    settings = [f"--set=parallel.cluster={EXAMPLES / 'two_sites.toml'}", "--set=model.width=16"]
    result = answer("verify", "run.toml", "--steps=2", "--processes=4", *settings)
    assert result["equal"]
    assert result["compared_tensors"] > 0
    assert result["max_relative_difference"] <= 1e-9
