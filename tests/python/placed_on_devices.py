"""Scripts whose weights are on several GPUs, against PyTorch on the CPU. All run on simulated GPUs, and
those of STREAMS on the mock device too, which checks every access for a stream race."""

import contextlib
import copy
import io
import os
import pickle
import re
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import mock_device
import pytest
import simulated_gpus
import torch
from hosting import LanguageModel, cluster_of, remote_devices, tokens, train_step, with_adapters
from launching import FAKE_SSH, write_program
from ssh_hosts import wait_until
from torch import nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

import millrace
from millrace._parallel.workers import replanner
from millrace._self_test import checks

gpus = mock_device if mock_device.is_loaded() else simulated_gpus
GPUS = [f"{gpus.NAME}:{index}" for index in range(2)]
STRICT = {"train": {"fallback": "error"}}
IN_ONE_PROCESS, ON_HOSTS, SLOW, STREAMS, SLOW_STREAMS = [], [], [], [], []


def scenario(*groups):
    def add(function):
        for group in groups:
            group.append(function.__name__)
        return function

    return add


def failures(names):
    # For a GPU, `Module.to` keeps the parameters' objects without this.
    torch.__future__.set_swap_module_params_on_conversion(gpus is mock_device)
    return simulated_gpus.failures(__name__, names)


def devices_of(model):
    return {str(each.device) for each in model.parameters()}


def adamw(model):
    return torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=0.01)


@contextlib.contextmanager
def pair(plain, **options):
    """Yields a parallelized copy. After its release it must be on the CPU, with the plain model's state."""
    options = options if "hosts" in options else {"devices": "all"} | options
    model = millrace.parallelize(copy.deepcopy(plain), verbose=False, **options)
    try:
        yield model
    finally:
        millrace.release(model)
    assert_close(model.state_dict(), plain.state_dict())


def train_both(model, plain, steps=2, device="cpu"):
    optimizers = adamw(model), adamw(plain)
    for _ in range(steps):
        batch = tokens()
        loss = train_step(model, optimizers[0], batch.to(device))
        assert loss.device == torch.device(device)
        assert_close(loss.cpu(), train_step(plain, optimizers[1], batch))
    return optimizers


class Branching(LanguageModel):
    """Its own code runs in Python, and mixes the results of blocks with a tensor on the CPU."""

    def forward(self, tokens):
        hidden = first = self.embedding(tokens if tokens.sum() >= 0 else -tokens)
        hidden = hidden + torch.arange(tokens.shape[1]).unsqueeze(1)
        for block in self.blocks:
            hidden = self.run_block(block, hidden) if self.run_block else block(hidden)
        logits = self.head(self.norm(hidden + first))
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens.flatten()), logits


@scenario(IN_ONE_PROCESS, STREAMS)
def whole_model():
    plain = LanguageModel(blocks=2)
    gpus.take_counts()
    with pair(plain, **STRICT) as model:
        assert devices_of(model) == set(GPUS)
        assert {type(each) for each in model.parameters()} == {nn.Parameter}
        optimizers = train_both(model, plain)
        train_both(model, plain, device=GPUS[1])
        assert millrace.explain(model).stages == 3
        assert all(each.grad.device == each.device for each in model.parameters())
        batch = tokens().to(GPUS[0])
        gpus.take_counts()
        model(batch)[0].backward()
        counts = gpus.take_counts()
        assert counts["host_waits"] == 0, counts
        if gpus is mock_device:
            assert counts["streams of device 0"] == counts["streams of device 1"] == 1
            with mock_device.ignoring_stream_waits(), pytest.raises(Exception, match="stream race"):
                model(batch)[0].backward()
    assert not hasattr(model, "hf_device_map")
    batch = tokens()
    assert_close(train_step(model, optimizers[0], batch), train_step(plain, optimizers[1], batch))


@scenario(IN_ONE_PROCESS, STREAMS)
def replicas():
    plain = LanguageModel(blocks=2)
    with pair(plain, parallel={"replicas": 2}, **STRICT) as model:
        train_both(model, plain, steps=3)
        assert (millrace.explain(model).stages, millrace.explain(model).replicas) == (1, 2)
        assert devices_of(model) == set(GPUS)  # each updates a part of the weights


@scenario(ON_HOSTS)
def replicas_beside_a_worker():
    plain = LanguageModel(blocks=2)
    with pair(plain, hosts=["localhost"] * 2, parallel={"replicas": 2}, **STRICT) as model:
        train_both(model, plain, steps=3)
        assert millrace.explain(model).replicas == 2


@contextlib.contextmanager
def on_new_streams():
    before = [torch.accelerator.current_stream(index) for index in range(2)]
    new = [torch.Stream(gpu) for gpu in GPUS]
    try:
        for old, stream in zip(before, new, strict=True):
            stream.wait_stream(old)
            torch.accelerator.set_stream(stream)
        yield
    finally:
        for old, stream in reversed(list(zip(before, new, strict=True))):
            old.wait_stream(stream)
            torch.accelerator.set_stream(old)


class Shared(nn.Module):
    """All blocks read one trained weight, one frozen weight, a buffer and a constant."""

    def __init__(self):
        super().__init__()
        self.first, self.scale = nn.Linear(8, 8), nn.Parameter(torch.rand(8))
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8)) for _ in range(3))
        self.frozen, self.last = nn.Parameter(torch.rand(8), requires_grad=False), nn.Linear(8, 2)
        self.constant, self.buffer = torch.rand(8).double(), nn.Buffer(torch.rand(8))
        self.double()

    def forward(self, x):
        hidden = self.first(x)
        for block in self.blocks:
            hidden = torch.tanh(block(hidden) * self.scale + self.frozen + self.buffer + self.constant + x)
        return self.last(hidden)


def compare_shared(**options):
    plain = Shared()
    with pair(plain, **STRICT, **options) as model:
        for device in ("cpu", options.get("devices", GPUS)[-1]):
            x = torch.randn(6, 8).double()
            given = x.to(device, copy=True).requires_grad_(), x.requires_grad_()
            with on_new_streams():
                for each, own in zip((model, plain), given, strict=True):
                    each(own).square().sum().backward()
            assert_close(given[0].grad.cpu(), given[1].grad)
        assert millrace.explain(model).stages >= 3
    assert_close(*([each.grad for each in side.parameters()] for side in (model, plain)))


@scenario(IN_ONE_PROCESS, STREAMS)
def shared_tensors_on_the_scripts_streams():
    compare_shared()


@scenario(IN_ONE_PROCESS, STREAMS)
def blocks():
    plain = Branching(blocks=2)
    with pair(plain) as model:
        train_both(model, plain)
        assert millrace.explain(model).native_share > 0.5


def in_python(model):
    for block in model.blocks:
        block.norm.register_forward_hook(ignore)
    return model


def ignore(*_):
    pass


@scenario(IN_ONE_PROCESS)
def python_code_and_copies():
    for reentrant in (False, True):
        plain = in_python(Branching(blocks=2))
        plain.run_block = lambda block, hidden, kind=reentrant: checkpoint(block, hidden, use_reentrant=kind)
        with pair(plain) as model:
            train_both(model, plain, steps=1)
            copies = copy.deepcopy(copy.deepcopy(model)), copy.deepcopy(plain)
    assert devices_of(copies[0]) == set(GPUS)
    train_both(*copies, steps=1)


@scenario(IN_ONE_PROCESS)
def moves_by_libraries():
    plain = LanguageModel(blocks=2).float()
    with pair(plain, **STRICT) as model:
        placed = [each.device for each in model.parameters()]
        assert set(model.hf_device_map.values()) == set(GPUS)
        nn.Sequential(model).to(GPUS[0], torch.float64)
        plain.double()
        assert [each.device for each in model.parameters()] == placed
        optimizers = train_both(model, plain, steps=1)
        assert devices_of(model.cpu()) == {"cpu"}
        assert [each.device for each in model.to(GPUS[0]).parameters()] == placed
        for state in optimizers[0].state.values():
            state["exp_avg"] = state["exp_avg"].to(GPUS[0])
        batch = tokens()
        assert_close(train_step(model, optimizers[0], batch), train_step(plain, optimizers[1], batch))
        assert type(pickle.loads(pickle.dumps(model.hf_device_map))) is dict


@scenario(IN_ONE_PROCESS)
def existing_placement():
    plain = LanguageModel(blocks=2)
    model = copy.deepcopy(plain).to(GPUS[0])
    for part in (model.blocks[1], model.norm):
        part.to(GPUS[1])
    placed = [each.device for each in model.parameters()]
    millrace.parallelize(model, devices="map", verbose=False, **STRICT)
    train_both(model, plain, device=GPUS[0])
    millrace.release(model)
    assert [each.device for each in model.parameters()] == placed


@scenario(IN_ONE_PROCESS)
def checkpoints_save_every_generator():
    class Checkpointed(Branching):
        def forward(self, tokens):
            tokens.tolist()
            return torch.utils.checkpoint.get_device_states(tokens)[0]

    model = millrace.parallelize(Checkpointed(blocks=2), devices="all", verbose=False)
    assert model(tokens()) == [0, 1]
    millrace.release(model)


@scenario(SLOW)
def short_memory_moves_weights():
    """Some blocks' activations are large, which only a profile shows."""

    def wide(factor):
        return nn.Sequential(
            nn.Linear(16, 16), nn.Upsample(scale_factor=factor), nn.SiLU(), nn.AvgPool1d(factor)
        )

    plain = nn.Sequential(nn.Linear(16, 16), *map(wide, (1, 1, 64, 64, 64, 1)), nn.Linear(16, 16)).double()
    x = torch.randn(8, 32, 16).double()
    layout = {"memory_bytes": 11.5e6, "recompute": "none"}
    with pair(plain, parallel=layout, **STRICT) as model:
        placed = [each.device for each in model.parameters()]
        for side in (model, plain):
            optimizer = adamw(side)
            for _ in range(2):
                optimizer.zero_grad()
                side(x).square().mean().backward()
                optimizer.step()
        assert [each.device for each in model.parameters()] != placed


def streamed_behind(devices, kind, blocks):
    plain = with_adapters(kind(blocks=blocks, width=64))
    frozen = sum(each.nbytes for each in plain.blocks.parameters() if not each.requires_grad)
    layout = {"memory_bytes": 0.8 * frozen / len(devices), "microbatches": 4}
    with pair(plain, devices=devices, parallel=layout) as model:
        model.to(GPUS[0])
        train_both(model, plain, device=GPUS[0])
        assert {str(each.device) for each in model.parameters() if each.requires_grad} == set(devices)
        behind = sum(each.nbytes for each in model.parameters() if each.is_cpu)
        assert frozen / 5 < behind
        gpus.take_counts()
        train_both(model, plain, steps=1, device=GPUS[0])
        plan = millrace.explain(model)
        counts, batch = gpus.take_counts(), tokens()
        with torch.no_grad():
            assert_close(model(batch)[1], plain(batch)[1])
            with nn.modules.module.register_module_forward_hook(lambda *_: None):  # runs it in Python
                assert_close(model(batch.to(GPUS[0]))[1].cpu(), plain(batch)[1])
        return counts["bytes_to_device"] / behind, plan


@scenario(IN_ONE_PROCESS, STREAMS)
def streaming_from_host_memory():
    copies, plan = streamed_behind(GPUS[:1], LanguageModel, 12)
    assert 1 < copies <= 2  # for four microbatches
    assert "streamed from host memory" in str(plan) and plan.native_share == 1


@scenario(SLOW)
def streaming_with_stages_and_python():
    streamed_behind(GPUS, LanguageModel, 24)
    streamed_behind(GPUS[:1], Branching, 12)
    plain = LanguageModel(blocks=12, width=64)  # the adapters follow the line and the move
    with pair(plain, devices=GPUS[:1], parallel={"memory_bytes": 1.3e6}) as model:
        for each in (model.to(GPUS[0]), plain):
            torch.manual_seed(0)
            with_adapters(each)
        train_both(model, plain)


@scenario(IN_ONE_PROCESS)
def a_forbidden_fallback_names_its_cause():
    with pair(Branching(blocks=2), **STRICT) as model, pytest.raises(millrace.Error, match="fallback"):
        model(tokens())


@scenario(IN_ONE_PROCESS)
def bad_devices():
    model = nn.Linear(1, 1)
    for devices in (
        GPUS[0],
        [],
        [GPUS[0]] * 2,
        ["cpu", GPUS[0]],
        [gpus.NAME],
        ["gpu"],
        [None],
        2,
        [-1],
    ):
        with pytest.raises(millrace.Error, match="devices must be"):
            millrace.parallelize(model, devices=devices)
    with pytest.raises(millrace.Error, match="sees 2 GPUs"):
        millrace.parallelize(model, devices=[0, 2])
    with pytest.raises(millrace.Error, match="cannot be combined with processes"):
        millrace.parallelize(model, devices="all", processes=2)


def under_autocast(**options):
    plain = LanguageModel(blocks=4).float()
    model = millrace.parallelize(copy.deepcopy(plain), verbose=False, **STRICT, **options)
    batch = tokens().to(GPUS[0])
    with torch.autocast(gpus.NAME, torch.bfloat16):
        found, expected = model(batch), plain.to(GPUS[0])(batch)
    assert found[1].dtype == expected[1].dtype == torch.bfloat16
    gradients = []
    for side, (loss, _) in ((model, found), (plain, expected)):
        loss.backward()
        gradients.append(torch.cat([each.grad.cpu().flatten() for each in side.parameters()]))
    # bfloat16 has 8 bits, and microbatches round their gradients separately.
    assert (gradients[0] - gradients[1]).norm() < 2**-5 * gradients[1].norm()
    millrace.release(model)


@scenario(SLOW)
def autocast():
    under_autocast(devices="all")


@scenario(SLOW)
def adapters_and_dropout():
    plain = with_adapters(LanguageModel(blocks=2))
    with pair(plain, **STRICT) as model:
        train_both(model, plain)
    gradients = []
    for recompute in ("none", "layer"):
        torch.manual_seed(1)
        model = LanguageModel(blocks=2, dropout=0.5)
        layout = {"recompute": recompute, "microbatches": 2}
        millrace.parallelize(model, devices="all", parallel=layout, verbose=False, **STRICT)
        model(tokens())[0].backward()
        millrace.release(model)
        gradients.append([each.grad for each in model.parameters()])
    assert_close(*gradients)


@scenario(SLOW)
def dropout_under_checkpoints():
    gradients = []
    for reentrant in (None, False, True):
        torch.manual_seed(1)
        model = in_python(Branching(blocks=2, dropout=0.5))
        if reentrant is not None:
            model.run_block = lambda block, x, kind=reentrant: checkpoint(block, x, use_reentrant=kind)
        millrace.parallelize(model, devices="all", verbose=False)
        model(tokens())[0].backward()
        millrace.release(model)
        gradients.append([each.grad for each in model.parameters()])
    assert_close(gradients[1:], gradients[:1] * 2)


@scenario(SLOW)
def self_test():
    assert "3 stages" in checks._CHECKS["parallelize-devices"](torch.device(gpus.NAME))


def llama():
    import transformers

    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_hidden_layers": 4}
    config = transformers.LlamaConfig(vocab_size=23, tie_word_embeddings=True, use_cache=False, **sizes)
    return transformers.LlamaForCausalLM(config)


def compare_llama(**options):
    plain = llama()
    with pair(plain, **options) as model:
        batch = tokens()
        for side in (model, plain):
            side(input_ids=batch, labels=batch).loss.backward()
        assert millrace.explain(model).native_share == 1
        assert_close(*([each.grad.cpu() for each in side.parameters()] for side in (model, plain)))
        settings = {"max_new_tokens": 3, "do_sample": False, "use_cache": True, "pad_token_id": 0}
        assert_close(
            model.generate(batch.to(model.device), **settings).cpu(), plain.generate(batch, **settings)
        )


@scenario(SLOW)
def transformers_generate():
    compare_llama()


@scenario(SLOW)
def transformers_trainer():
    import transformers

    model = millrace.parallelize(llama(), devices="all", verbose=False)
    arguments = transformers.TrainingArguments("out", max_steps=2, report_to=[])
    data = [{"input_ids": row, "labels": row} for row in tokens(16)]
    trainer = transformers.Trainer(model, arguments, train_dataset=data)
    assert trainer.is_model_parallel and arguments.n_gpu == 1
    trainer.train()
    assert trainer.model_wrapped is model and devices_of(model) == set(GPUS)
    assert millrace.explain(model).native_share == 1
    millrace.release(model)


@scenario(SLOW)
def accelerate_device_map():
    import accelerate

    plain = llama()
    parts = {f"model.layers.{index}": GPUS[index // 2] for index in range(4)}
    parts |= {"model.embed_tokens": GPUS[0], "model.rotary_emb": GPUS[0], "lm_head": GPUS[0]}
    model = accelerate.dispatch_model(copy.deepcopy(plain), parts := parts | {"model.norm": GPUS[1]})
    placed = [each.device for each in model.parameters()]
    millrace.parallelize(model, verbose=False)
    assert model.hf_device_map == parts and hasattr(model, "_hf_hook")
    for devices in ("map", GPUS[::-1]):
        millrace.parallelize(model, devices=devices, verbose=False, **STRICT)
        assert ([each.device for each in model.parameters()] == placed) == (devices == "map")
        batch = tokens()
        for side in (model, plain):
            side(input_ids=batch, labels=batch).loss.backward()
        millrace.release(model)
        assert [each.device for each in model.parameters()] == placed and model.hf_device_map == parts
    assert_close(*([each.grad.cpu() for each in side.parameters()] for side in (model, plain)))
    assert_close(model(batch).logits, plain(batch).logits)


def hosts(*devices):
    """The script, and a worker for each of these values of `devices=`."""
    if gpus is mock_device:
        mock_device.load_in_workers()
    return ["localhost", *(f"localhost devices={each}" for each in devices)]


def on_hosts(devices, of_workers):
    options = {"hosts": hosts(*of_workers), "devices": devices}
    keeper = millrace.parallelize(nn.Linear(1, 1), verbose=False, **options)
    try:
        for plain in (LanguageModel(), with_adapters(LanguageModel()), Branching(), in_python(Branching())):
            with pair(plain, **options) as model:
                train_both(model, plain, device=devices[0])
                assert len(remote_devices(model.parameters())) == sum(
                    map(bool, (s.link for s in cluster_of(model).devices))
                )
                is_hooked = bool(plain.blocks[0].norm._forward_hooks)
                assert is_hooked or millrace.explain(model).native_share > 0.5
                torch.save(model.state_dict(), saved := io.BytesIO())
                assert_close(torch.load(io.BytesIO(saved.getvalue()), "cpu"), plain.state_dict())
        compare_shared(**options)
        compare_llama(**options)
        if gpus is simulated_gpus and devices != ["cpu"] and of_workers != ["cpu"]:
            under_autocast(**options)
    finally:
        millrace.release(keeper)


@scenario(ON_HOSTS, SLOW_STREAMS)
def two_devices_on_each_host():
    on_hosts(GPUS, [",".join(GPUS)])


@scenario(ON_HOSTS)
def script_on_the_cpu():
    on_hosts(["cpu"], [",".join(GPUS)])


@scenario(ON_HOSTS)
def worker_on_the_cpu():
    on_hosts(GPUS[:1], ["cpu"])


def one_device_on_each_host(**parallel):
    return {"hosts": hosts(GPUS[1]), "devices": GPUS[:1], "parallel": parallel} | STRICT


@scenario(ON_HOSTS, SLOW_STREAMS)
def backward_passes_run_behind_the_next_calls():
    for plain in (LanguageModel(width=64), with_adapters(LanguageModel(width=64))):
        with pair(plain, **one_device_on_each_host(stages=2, recompute="layer")) as model:
            for side, device in ((model, GPUS[0]), (plain, "cpu")):
                torch.manual_seed(1)
                optimizer = adamw(side)
                for _ in range(3):
                    for _ in range(4):
                        (side(tokens(1, 256).to(device))[0] / 4).backward()
                    nn.utils.clip_grad_norm_(side.parameters(), 0.5)
                    optimizer.step()
                    optimizer.zero_grad()
            assert "backward pass runs beside the next calls" in str(millrace.explain(model))


@scenario(ON_HOSTS)
def a_host_with_a_gpu_joins_during_training():
    write_program("ssh", FAKE_SSH)
    os.environ["MILLRACE_SSH"] = str(Path("ssh").absolute())
    lines = ["localhost", *(f"ssh://{name} devices={GPUS[1]}" for name in "bc")]
    Path("hosts.txt").write_text("\n".join(lines[:2]))
    plain = LanguageModel(blocks=8, width=64)
    with pair(plain, hosts="hosts.txt", devices=GPUS[:1], parallel={"workers": 3}, **STRICT) as model:
        optimizers = train_both(model, plain, device=GPUS[0])
        Path("hosts.txt").write_text("\n".join(lines))
        wait_until(lambda: cluster_of(model).has_newcomers)
        for batch in (tokens() for _ in range(3)):
            train_step(model, optimizers[0], batch.to(GPUS[0]))
            train_step(plain, optimizers[1], batch)
        assert re.search(r"ssh://c cuda:1: (?!no layers)", text := str(millrace.explain(model))), text


@scenario(ON_HOSTS)
def workers_see_the_updates_of_list_operators():
    plain, options = LanguageModel(blocks=2), one_device_on_each_host(stages=2)
    with pair(plain, **options | {"train": {"trained_weights": "script"}}) as model:
        train_both(model, plain, steps=3, device=GPUS[0])
        for side in (model, plain):
            torch._foreach_mul_([each.data for each in side.parameters()], 0.5)
        train_both(model, plain, device=GPUS[0])


@scenario(ON_HOSTS)
def only_the_steps_that_correct_the_plan_wait_for_each_pass():
    measuring = SimpleNamespace(**vars(replanner._native) | {"uses_fixed_costs": lambda: False})
    plain, waits = LanguageModel(), []
    with (
        mock.patch.object(replanner, "_native", measuring),
        mock.patch.multiple(
            measuring.ReplanPolicy, wants_search=lambda *_: True, notice_slowdown=lambda *_: False
        ),
        mock.patch.object(replanner.Replanner, "_search") as judged,
        pair(plain, **one_device_on_each_host(stages=2, microbatches=3)) as model,
    ):
        optimizers = adamw(model), adamw(plain)
        for batch in (tokens() for _ in range(14)):
            train_step(model, optimizers[0], batch.to(GPUS[0]))
            train_step(plain, optimizers[1], batch)
            waits.append(simulated_gpus.take_counts()["host_waits"])
    assert judged.call_count == 2
    assert waits[-1] + 6 <= waits[6], waits


@scenario(ON_HOSTS)
def processes_divide_their_hosts_devices():
    for devices, workers, expected in ((["cpu"], 2, GPUS), (GPUS[:1], 1, GPUS[1:])):
        options = {"hosts": hosts(*[gpus.NAME] * workers), "devices": devices}
        model = millrace.parallelize(nn.Linear(1, 1), verbose=False, **options)
        assert [str(device.torch_device) for device in cluster_of(model).devices if device.link] == expected
        millrace.release(model)
