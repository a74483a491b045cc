"""How many traces a conversion makes before it has one that holds."""

import pytest
import torch
import transformers
from parallelizing import STAGES, Net, assert_same_script, descend, randn
from torch.nn import functional as F

import millrace
from millrace._convert import convert_training
from millrace._convert.calls.conversion import CallConversion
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


class Config:
    def __init__(self):
        self.scale = self.offset = None
        self.factor = 1


@pytest.fixture
def conversions(monkeypatch):
    made, original = [], CallConversion.finish
    monkeypatch.setattr(CallConversion, "finish", lambda *args: made.append(1) or original(*args))
    return made


def test_a_classifier_that_decides_its_loss_converts_once(conversions):
    sizes = {"num_hidden_layers": 1, "hidden_size": 8, "num_attention_heads": 2, "intermediate_size": 8}

    def script(wrap):
        config = transformers.ViTConfig(image_size=8, patch_size=4, num_labels=3, **sizes)
        model = wrap(transformers.ViTForImageClassification(config).double())
        for _ in range(3):
            yield (loss := model(pixel_values=randn(4, 3, 8, 8), labels=torch.randint(3, (4,))).loss)
            loss.backward()
        assert config.problem_type == "single_label_classification"

    assert_same_script(script, tolerance=1e-6)
    assert len(conversions) == 1


def test_only_the_settings_that_were_traced_keep_a_conversion(conversions):
    def forward(net, x):
        if net.config.scale is None:
            net.config.scale, net.config.offset, factor = 2, 1, 1
        else:
            factor = net.config.factor
        return net.a(x) * net.config.scale * factor + (net.config.offset or 0)

    def script(wrap):
        model = wrap(Net(forward, config=Config()))
        undecided = {"scale": None, "offset": None}
        for change, converts in [
            ({}, True),
            ({}, False),
            (undecided, False),
            ({"offset": None}, True),
            ({"scale": 3, "offset": 1}, True),
            ({"scale": 2, "factor": 5}, True),  # which only later calls read
        ]:
            vars(model.config).update(change)
            before = len(conversions)
            yield from (model(randn(4, 4)), model.config.scale, model.config.offset or 0)
            counts.append((len(conversions) - before, converts))

    counts = []
    assert_same_script(script)
    assert all(count == converts for count, converts in counts[6:])


FIRST_CALL_DIFFERS = {
    "operator": lambda y, is_first: y.relu() if is_first else y.tanh(),
    "number": lambda y, is_first: y * (2 if is_first else 3),
    "constant": lambda y, is_first: y * torch.tensor([is_first, 1, 2]),
    "plain result": lambda y, is_first: (y, is_first),
    "order of results": lambda y, is_first: (y, y.t())[:: 1 if is_first else -1],
}


@pytest.mark.parametrize("name", FIRST_CALL_DIFFERS)
def test_a_first_call_that_differs_has_its_own_conversion(name, conversions):
    def forward(net, x):
        is_first, net.config.scale = net.config.scale is None, 1
        return FIRST_CALL_DIFFERS[name](net.b(net.a(x)), is_first)

    def script(wrap):
        model = wrap(Net(forward, config=Config()))
        yield from (model(randn(6, 4)) for _ in range(3))

    assert_same_script(script)
    assert len(conversions) == 2


def test_a_first_call_that_reads_another_equal_tensor_has_its_own_conversion():
    def script(wrap):
        first, later = torch.ones(3), torch.ones(3)

        def forward(net, x):
            factor, net.config.scale = first if net.config.scale is None else later, 1
            return net.b(net.a(x)) * factor

        model = wrap(Net(forward, config=Config()))
        for _ in range(3):
            yield model(randn(6, 4))
            later.mul_(2)

    assert_same_script(script)


@pytest.mark.filterwarnings("ignore:millrace")
def test_later_calls_are_compared_with_pytorch_although_their_trace_is_equal():
    def forward(net, x):
        is_first, net.config.scale = net.config.scale is None, 1
        y = net.b(net.a(x))
        return y * 2 if not is_first and type(x) is torch.Tensor else y

    def script(wrap):
        model = wrap(Net(forward, config=Config()))
        yield from (model(randn(6, 4)) for _ in range(3))

    assert_same_script(script, train={})
