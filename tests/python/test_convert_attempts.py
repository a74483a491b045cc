"""How many traces a conversion makes before it has one that holds."""

import pytest
import torch
import transformers
from parallelizing import STAGES, Net, assert_same_script, descend, randn
from torch.nn import functional as F

import millrace
from millrace._convert import convert_training
from millrace._convert.capture import dimensions

pytestmark = pytest.mark.usefixtures("isolated")


@pytest.fixture
def attempts(monkeypatch):
    """For each attempt, whether its lengths are symbolic."""
    found, original = [], dimensions.trace_dynamic
    monkeypatch.setattr(
        dimensions, "trace_dynamic", lambda task, dynamic: found.append(dynamic) or original(task, dynamic)
    )
    return found


def test_a_loop_over_the_samples_is_rejected_without_trying_fixed_lengths(attempts):
    model = Net(lambda net, x: torch.stack([net.a(x[index]) for index in range(x.shape[0])]))
    with pytest.raises(millrace.Error, match="works only for batches of 3 samples"):
        convert_training(model, (randn(3, 7, 4), randn(3, 7, 6)), F.mse_loss)
    assert attempts == [True]


def test_a_vision_language_model_converts_once_for_all_lengths(attempts):
    sizes = {"num_hidden_layers": 1, "hidden_size": 16, "num_attention_heads": 2, "intermediate_size": 16}
    config = transformers.LlavaConfig(
        vision_config=sizes | {"model_type": "clip_vision_model", "image_size": 8, "patch_size": 4},
        text_config=sizes | {"model_type": "llama", "vocab_size": 20},
        image_token_index=0,
        vision_feature_layer=-1,
    )

    def script(wrap):
        model = wrap(transformers.LlavaForConditionalGeneration(config))
        for length in (16, 21):
            ids = torch.randint(1, 20, (4, length))
            ids[:, :4] = 0  # a token for each patch
            yield descend(model, model(input_ids=ids, pixel_values=torch.randn(4, 3, 8, 8), labels=ids).loss)

    (explanation,) = assert_same_script(script, STAGES, tolerance=1e-5)
    assert explanation.conversions == 1 and attempts == [True, True]
