"""Linear attention and state-space layers, whose scans run as one operator each."""

import functools

import pytest
import torch
import transformers
from parallelizing import STAGES, Net, assert_ran_on, assert_same_script, descend, randn

import millrace
from millrace._convert.calls import conversion
from millrace._convert.ir import scans

pytestmark = pytest.mark.usefixtures("isolated")

SIZES = {"num_hidden_layers": 2, "hidden_size": 32, "vocab_size": 50, "initializer_range": 0.2}
HYBRID = SIZES | {"num_attention_heads": 2, "num_key_value_heads": 2, "intermediate_size": 32}
HYBRID |= {"layer_types": ["linear_attention", "full_attention"], "pad_token_id": 0}
DELTA = {"linear_key_head_dim": 8, "linear_value_head_dim": 12, "head_dim": 16}
DELTA |= {"linear_num_key_heads": 2, "linear_num_value_heads": 4}
FAMILIES = {
    "qwen3_5_text": HYBRID | DELTA,
    "mamba2": SIZES | {"num_heads": 4, "head_dim": 16, "n_groups": 2, "state_size": 8, "chunk_size": 8},
    "mamba": SIZES | {"state_size": 4},
}


def build(family):
    config = transformers.AutoConfig.for_model(family, **FAMILIES[family])
    return transformers.AutoModelForCausalLM.from_config(config).train()


def tokens(length):
    ids = torch.randint(1, 50, (4, length))
    return {"input_ids": ids, "labels": ids}


@pytest.fixture
def traces(monkeypatch):
    """The operators of each conversion."""
    found, original = [], conversion.CallConversion.__init__

    def note(self, task, trace, *rest):
        found.append([node.name for node in trace.nodes])
        original(self, task, trace, *rest)

    monkeypatch.setattr(conversion.CallConversion, "__init__", note)
    return found


@pytest.mark.parametrize("family", FAMILIES)
def test_one_conversion_trains_at_any_length_in_a_pipeline(family, traces):
    def script(wrap):
        model = wrap(build(family))
        for length in (20, 70, 9):
            yield descend(model, model(**tokens(length)).loss)

    (explanation,) = assert_same_script(script, tolerance=2e-4)
    assert_ran_on(explanation, STAGES)
    (names,) = traces
    assert sum(name.endswith("_scan") for name in names) == (1 if family == "qwen3_5_text" else 2)


def test_the_final_state_is_the_librarys():
    def script(wrap):
        model = wrap(build("qwen3_5_text"))
        with torch.no_grad():
            yield model(**tokens(20)).past_key_values.layers[0].recurrent_states[0]

    assert_same_script(script, tolerance=1e-5)


def test_a_gradient_can_be_differentiated_again():
    def script(wrap):
        model = wrap(build("mamba2"))
        weight = model.backbone.layers[0].mixer.in_proj.weight
        (gradient,) = torch.autograd.grad(model(**tokens(10)).loss, weight, create_graph=True)
        yield descend(model, gradient.square().sum())

    with pytest.warns(UserWarning, match="create_graph"):
        assert_same_script(script, train={}, tolerance=1e-3)


def test_under_autocast_the_loss_is_within_pytorchs_own_rounding(traces):
    model, batch = build("qwen3_5_text"), tokens(40)
    exact = model(**batch).loss
    with torch.autocast("cpu", torch.bfloat16):
        plain = model(**batch).loss
        millrace.parallelize(model, parallel=STAGES, train={"fallback": "error"}, verbose=False)
        ours = model(**batch).loss
    ours.backward()
    millrace.release(model)
    assert "linear_scan" in traces[0]
    assert abs(ours - exact) < max(2 * abs(plain - exact), 2**-8 * exact)


def test_a_function_that_the_script_has_replaced_is_traced(monkeypatch, traces):
    library = transformers.models.mamba.modeling_mamba
    original = library.mamba_selective_scan
    monkeypatch.setattr(
        library, "mamba_selective_scan", lambda x, *rest, **options: original(2 * x, *rest, **options)
    )

    def script(wrap):
        model = wrap(build("mamba"))
        yield descend(model, model(**tokens(3), use_cache=False).loss)

    assert_same_script(script, tolerance=1e-4)
    assert traces and not any("selective_scan" in names for names in traces)


def linear_operands(has_beta, decay_width, has_state):
    query, key, value = torch.randn(2, 37, 2, 20), torch.randn(2, 37, 2, 20) / 6, torch.randn(2, 37, 6, 35)
    log_decay, beta = -torch.rand(2, 37, 6, decay_width), torch.rand(2, 37, 6)
    return (
        query,
        key,
        value,
        log_decay,
        beta if has_beta else None,
        torch.randn(2, 6, 20, 35) if has_state else None,
    )


def selective_operands():
    query, key, value = torch.randn(3, 200, 5), torch.randn(3, 200, 5), torch.randn(3, 200, 70)
    return query, key, value, torch.rand(3, 200, 70), -torch.rand(70, 5).t()


@pytest.mark.parametrize(
    ("name", "make"),
    [
        ("linear", functools.partial(linear_operands, True, 1, False)),
        ("linear", functools.partial(linear_operands, True, 20, True)),
        ("linear", functools.partial(linear_operands, False, 1, True)),
        ("selective", selective_operands),
    ],
)
def test_the_operators_follow_their_definitions_on_two_threads(name, make):
    torch.set_num_threads(2)
    operands = make()

    def results(function, dtype):
        given = [None if each is None else each.to(dtype, copy=True).requires_grad_() for each in operands]
        outputs = function(*given)[:2]
        seeds = [torch.randn(each.shape, generator=torch.manual_seed(1)).to(dtype) for each in outputs]
        return *outputs, *torch.autograd.grad(outputs, [each for each in given if each is not None], seeds)

    found = results(getattr(torch.ops.millrace, f"{name}_scan"), torch.float32)
    for ours, exact in zip(found, results(getattr(scans, f"{name}_recurrence"), torch.float64), strict=True):
        assert (ours - exact).abs().max() <= 3e-6 * exact.abs().max()


def test_the_operators_reject_operands_of_other_shapes():
    query, key, value, log_decay, beta, _ = linear_operands(True, 1, False)
    with pytest.raises(RuntimeError, match="beta must be float32 of shape"):
        torch.ops.millrace.linear_scan(query, key, value, log_decay, beta[:, 1:], None)
    with pytest.raises(RuntimeError, match="log_decay must be float32 of shape"):
        torch.ops.millrace.linear_scan(query, key, value, log_decay.expand(-1, -1, -1, 3), beta, None)
    query, key, value, step, rate = selective_operands()
    with pytest.raises(RuntimeError, match="rate must be float32 of shape"):
        torch.ops.millrace.selective_scan(query, key, value, step, rate.t())


@pytest.mark.parametrize(("dilation", "first", "is_rewritten"), [(1, 0, True), (2, 0, True), (1, 1, False)])
def test_a_causal_convolution_pads_only_its_start(dilation, first, is_rewritten, monkeypatch, capfd):
    monkeypatch.setenv("MILLRACE_DUMP_PASSES", "convert.causal_convolution")

    def forward(net, x):
        rows = net.conv(net.a(x).transpose(1, 2))[..., first : first + x.shape[1]]
        return net.b(rows.tanh().transpose(1, 2))

    def script(wrap):
        conv = torch.nn.Conv1d(6, 6, 4, padding=3 * dilation, dilation=dilation, groups=6)
        model = wrap(Net(forward, conv=conv))
        for length in (9, 14):
            yield descend(model, model(randn(4, length, 4)).square().mean())

    (explanation,) = assert_same_script(script)
    assert explanation.conversions == 1
    assert ("constant_pad_nd" in capfd.readouterr().err) == is_rewritten
