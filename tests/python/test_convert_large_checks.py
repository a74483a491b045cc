"""The checks of a large model sketch its products and skip equal blocks, and still find faults."""

import pytest
import torch
import transformers
from hosting import LanguageModel, tokens, with_adapters
from parallelizing import assert_same_script
from torch import nn
from training import FULL

import millrace
from millrace import _torch
from millrace._convert.calls import checks, computation
from millrace._convert.check import equal_blocks
from millrace._convert.module import sketches
from millrace._parallel.calls import deferred

LAYOUT, STRICT = {"stages": 2}, {"fallback": "error"}


@pytest.fixture
def runs(monkeypatch, tmp_path):
    """Makes every model count as large. Lists whether each trace check sketched, and the skipped layers."""
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(equal_blocks, "_LARGE_ELEMENTS", 0)
    monkeypatch.setattr(sketches, "_LEAST_ELEMENTS", 0)
    found, check_trace, run_graphs = [], checks._check_trace, checks._run_graphs

    def trace(*args, sketched):
        found.append(sketched)
        check_trace(*args, sketched)

    def graphs(*args):
        found.append(sorted(args[-1]))
        return run_graphs(*args)

    monkeypatch.setattr(checks, "_check_trace", trace)
    monkeypatch.setattr(checks, "_run_graphs", graphs)
    return found


def model_of(**options):
    return with_adapters(LanguageModel(blocks=5, width=128, **options))


def test_one_of_the_equal_blocks_is_checked(runs):
    def script(wrap):
        model = model_of()
        model.blocks[2].norm.eps = 0.1
        (loss := wrap(model)(tokens())[0]).backward()
        yield loss

    assert_same_script(script, LAYOUT)
    assert runs == [True, [2, 4]]  # no gradient reaches the first block's input


def test_blocks_with_dropout_are_equal_too(runs):
    millrace.parallelize(model_of(dropout=0.1), parallel=LAYOUT, train=STRICT)(tokens())
    assert runs == [True, [2, 3, 4]]


def test_blocks_with_a_key_value_cache_are_equal_too(runs, monkeypatch):
    monkeypatch.setattr(deferred, "LARGE_BYTES", 0)  # so the cache is no output of the graphs
    sizes = {"hidden_size": 16, "num_attention_heads": 2, "intermediate_size": 16, "vocab_size": 20}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=5, **sizes))
    ids = torch.randint(20, (4, 9))
    millrace.parallelize(model, parallel=LAYOUT, train=STRICT)(input_ids=ids, labels=ids)
    millrace.release(model)
    assert runs[-1] == [1, 2, 3]


@pytest.mark.parametrize("feature", [0, 100, 127] if FULL else [127])
def test_a_sketch_notices_one_wrong_feature_of_a_middle_block(runs, feature):
    class Cheating(nn.LayerNorm):
        def forward(self, x):
            is_real = not _torch.FakeTensor.__instancecheck__(x)
            return super().forward(x) + 1e-3 * is_real * (torch.arange(128) == feature)

    model = with_adapters(LanguageModel(blocks=3, width=128))
    model.blocks[1].norm = Cheating(128).double().requires_grad_(False)
    with pytest.raises(millrace.Error, match="does not compute what PyTorch does"):
        millrace.parallelize(model, parallel=LAYOUT, train=STRICT)(tokens()[:1])
    assert runs[:2] == [True, False]


def test_a_wrong_graph_of_a_middle_block_is_checked(runs, monkeypatch):
    def build(*args, original=computation.build):
        graphs = original(*args)
        (norm,) = (n for n in graphs.manifest["layers"][3]["forward"]["nodes"] if "layer_norm" in n["op"])
        norm["args"][-1] = 0.1
        return graphs

    monkeypatch.setattr(computation, "build", build)
    with pytest.raises(millrace.Error, match="does not compute what PyTorch does"):
        millrace.parallelize(model_of(), parallel=LAYOUT, train=STRICT)(tokens())
    assert runs[1] == [2, 4]
