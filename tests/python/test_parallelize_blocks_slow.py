"""Models of Transformers that run in Python around their blocks."""

import numpy
import pytest
import torch
import transformers
from parallelizing import assert_same_script, descend

import millrace

pytestmark = pytest.mark.filterwarnings("ignore:millrace")
PIPELINE = {"stages": 2, "microbatches": 2}
SIZES = {"hidden_size": 32, "num_hidden_layers": 3, "num_attention_heads": 4, "vocab_size": 20}
LAYER_DROP = {"ffn_dim": 48, "word_embed_proj_dim": 32, "layerdrop": 0.3, "dropout": 0.0}
GROUPED = {"intermediate_size": 48, "num_key_value_heads": 2}


def hook_a_block(model):
    blocks = next(module for module in model.modules() if isinstance(module, torch.nn.ModuleList))
    blocks[0].register_forward_hook(lambda *_: None)


@pytest.mark.parametrize(
    ("kind", "options", "change", "processes"),
    [
        ("opt", LAYER_DROP, id, 2),
        ("opt", LAYER_DROP, lambda model: model.gradient_checkpointing_enable(), 1),
        ("bloom", {}, hook_a_block, 1),
        ("mistral", GROUPED | {"sliding_window": 4}, hook_a_block, 1),
        ("mixtral", GROUPED | {"output_router_logits": True, "router_aux_loss_coef": 1.0}, id, 1),
    ],
)
def test_a_language_model_returns_its_hidden_states_and_cache(kind, options, change, processes):
    def script(wrap):
        config = transformers.AutoConfig.for_model(kind, **SIZES, **options)
        change(model := transformers.AutoModelForCausalLM.from_config(config).train())
        wrap(model)
        for step in range(4):
            ids = torch.randint(2, 20, (6 - step % 2, 9 + step))
            mask = (torch.arange(9 + step) < torch.arange(5, 5 + len(ids))[:, None]).long()
            output = model(ids, attention_mask=mask, labels=ids, output_hidden_states=True)
            yield from output.hidden_states
            for cache in (part for part in output.values() if isinstance(part, transformers.Cache)):
                yield from (layer.keys for layer in cache.layers)
                yield cache.get_seq_length()
            yield descend(model, output.loss)

    (ran,) = assert_same_script(script, PIPELINE, None, 1e-4, processes=processes)
    assert (ran.stages, ran.microbatches) == (2, 2) and ran.native_share > 0.9, ran
    assert not any(character.isdigit() for path in ran.fallbacks for character in path), ran


def test_pretrained_wav2vec2_trains_with_layer_drop_and_spec_augment(tmp_path):
    torch.manual_seed(0)
    numpy.random.seed(0)
    model = transformers.AutoModelForCTC.from_pretrained("facebook/wav2vec2-base-960h").train()
    assert model.config.layerdrop > 0 and model.config.apply_spec_augment
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5, fused=True)
    millrace.parallelize(model, parallel={"stages": 2})
    sound, labels, losses = torch.randn(2, 18000), torch.randint(5, 30, (2, 6)), []
    for step in range(20):
        optimizer.zero_grad()
        loss = model(sound[:, : 16000 + 100 * step], labels=labels).loss
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    print(ran := millrace.explain(model), losses)
    assert ran.stages == 2 and ran.microbatches > 1 and ran.native_share > 0.9
    assert sum(losses[-5:]) < sum(losses[:5])
    model.save_pretrained(tmp_path)
    loaded = transformers.AutoModelForCTC.from_pretrained(tmp_path)
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)
