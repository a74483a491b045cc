"""Cases that every process of a launcher runs, each in a folder of its own, as on hosts that share none."""

import importlib
import json
import multiprocessing
import os
import shutil
import socket
import subprocess
import sys
import time
import warnings
from pathlib import Path

import forking
import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional as F
from training import (
    TOKEN_BATCHES,
    TiedModel,
    assert_same_weights,
    mlp,
    on_meta,
    points,
    sgd,
    token_loss,
    train_eagerly,
)

import millrace

RANK, SIZE = 0, int(os.environ.get("WORLD_SIZE", 1))
STAGES = {"stages": SIZE, "microbatches": 2}
PIPELINE = {"replicas": 1, "microbatches": 4}
BATCHES = [points(6, seed) for seed in range(8)]
AUTO = {"run_dir": "run", "resume": "auto"}
ROOT = Path.cwd()
SECRET = "the secret of this test"
CASE_TIMEOUT_S = 240


def launch(processes, *cases):
    done = subprocess.run(
        [*forking.python(), __file__, *(case.__name__ for case in cases)],
        env=os.environ | {"WORLD_SIZE": str(processes), "MILLRACE_SECRET": SECRET, "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=(len(cases) + 1) * CASE_TIMEOUT_S,
    )
    assert done.returncode == 0, done.stderr


def run_host(rank, case):
    global RANK
    RANK, os.environ["RANK"] = rank, str(rank)
    case()


def passes_on_all_hosts(case):
    """Forks the hosts, so that they share the cost of importing PyTorch."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free.getsockname()[1]))
    fork = multiprocessing.get_context("fork")
    hosts = [fork.Process(target=run_host, args=(rank, case), name=f"host {rank}") for rank in range(SIZE)]
    for host in hosts:
        host.start()
    deadline = time.monotonic() + CASE_TIMEOUT_S
    while any(host.is_alive() for host in hosts) and time.monotonic() < deadline:
        if any(host.exitcode for host in hosts):
            deadline = min(deadline, time.monotonic() + 2)  # for the others to print their errors
        time.sleep(0.05)
    for host in hosts:
        host.kill()
        host.join()
    return not any(host.exitcode for host in hosts)


def move_to(case, shift=0):
    """Makes this process the one of host ``RANK + shift``. Returns that host's number."""
    host = (RANK + shift) % SIZE
    (folder := ROOT / case / str(host)).mkdir(parents=True, exist_ok=True)
    os.chdir(folder)
    return host


def barrier(name):
    """Of the script's own, which Millrace knows nothing about."""
    (ROOT / f"{name}.{RANK}").touch()
    deadline = time.monotonic() + 120
    while len(list(ROOT.glob(f"{name}.*"))) < SIZE:
        assert time.monotonic() < deadline, name
        time.sleep(0.01)


def trainer_of(model, parallel=STAGES, loss=F.cross_entropy, **options):
    return millrace.Trainer(model, sgd(model), loss=loss, parallel=parallel, verbose=False, **options)


def assert_trained(model, batches):
    expected = mlp()
    train_eagerly(expected, sgd(expected), F.cross_entropy, batches)
    assert_same_weights(model, expected)


def continue_loop(first, last, **options):
    model = mlp()
    with trainer_of(model, **AUTO | options) as trainer:
        assert trainer.global_step == first
        for batch in BATCHES[first:last]:
            trainer.step(batch)
    assert_trained(model, BATCHES[:last])


def hosts_change_places():
    move_to("places")
    continue_loop(0, 2, train={"seed": 5})
    continue_loop(2, 3)  # the seed is the checkpoint's, also on hosts without it
    move_to("places", 1)  # the last process has the checkpoint
    continue_loop(3, 5, resume="run")
    move_to("places")  # process 0 has an older one than process 1
    continue_loop(5, 6, live=True)
    continue_loop(6, 6)  # with nothing left to do, every process still gets the weights
    if RANK == 0:
        events = map(json.loads, Path("run/metrics.jsonl").read_text().splitlines())
        assert [event["step"] for event in events if event["event"] == "step"] == [1, 2, 3, 4, 5, 6]


def damaged_weight_files():
    move_to("damage")
    for name, host, frozen in [("2.weight", SIZE - 1, False), ("0.weight", 0, True), ("4.bias", 0, False)]:
        state = wide_mlp().state_dict()
        state[name].view(-1)[-1] += host == RANK
        save_file(state, file := f"{name}.safetensors")
        model = on_meta(wide_mlp)
        model.get_parameter(name).requires_grad_(not frozen)
        with pytest.raises(millrace.Error, match=f"other values of {name} than") as caught:
            trainer_of(model, weights=file).fit(BATCHES)
        assert "batch_size" not in str(caught.value)


def wide_mlp():
    torch.manual_seed(0)
    layers = nn.Linear(4, 256), nn.Tanh(), nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 3)
    return nn.Sequential(*layers).double()


def sent_bytes():
    return int(dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())["wchar"])


def tied_model():
    """Its blocks compute enough for a pipeline to beat one host."""
    model = TiedModel(16, 8192)
    blocks = (nn.Sequential(nn.Linear(16, 4096), nn.Tanh(), nn.Linear(4096, 16)) for _ in range(4))
    model.blocks = nn.ModuleList(blocks).double()
    return model


def train_tied(parallel, first=0, **options):
    """Returns the plan, and the share of the embedding's bytes that this process sent in a step."""
    model, expected = tied_model(), tied_model()
    generator = torch.Generator().manual_seed(0)
    batches = [tuple(torch.randint(8192, (2, 4, 5), generator=generator)) for _ in range(first + 2)]
    with trainer_of(model, parallel, token_loss, train={"clip_norm": 0.1}, **options) as trainer:
        plan = trainer.plan(batches[0])
        trainer.step(batches[first])
        before = sent_bytes()
        trainer.step(batches[first + 1])
        share = (sent_bytes() - before) / model.head.weight.nbytes
        loss = trainer.evaluate(batches[:1])["loss"]
    train_eagerly(expected, sgd(expected), token_loss, batches, clip_norm=0.1)
    assert_same_weights(model, expected)
    assert loss == pytest.approx(token_loss(expected(batches[0][0]), batches[0][1]).item())
    return plan, share


def tied_ends():
    move_to("tied")
    Path("slow.toml").write_text(SLOW_CLUSTER)
    plan, share = train_tied(PIPELINE | {"cluster": "slow.toml"})
    assert plan.schedule == "1f1b-placed" and share < 0.05, (plan, share)
    plan, share = train_tied(STAGES | {"cluster": "slow.toml"})
    assert (plan.schedule, len(plan.stages)) == ("1f1b", SIZE), plan
    assert share < 0.05 or RANK == SIZE - 1, share


SLOW_CLUSTER = f"""
[device]
memory_bytes = 4e9
[[level]]
size = {SIZE}
bandwidth_bytes_per_s = 5e7
latency_s = 1e-6
"""


def tied_ends_resume_and_shard():
    move_to("tied-again")
    Path("slow.toml").write_text(SLOW_CLUSTER)
    for first in (0, 2):
        plan, _ = train_tied({"cluster": "slow.toml", "replicas": 1}, first, **AUTO)
        assert plan.schedule == "1f1b-placed"
    plan, _ = train_tied({"cluster": "slow.toml", "stages": SIZE}, 4, **AUTO)
    assert len(plan.stages) == SIZE
    train_tied({"stages": 2, "replicas": SIZE, "microbatches": 1, "shard": "zero-1"})


def tied_ends_stay_together_after_a_loss():
    move_to("tied-loss")
    Path("slow.toml").write_text(SLOW_CLUSTER)
    model, expected = tied_model(), tied_model()
    with trainer_of(
        model, PIPELINE | {"cluster": "slow.toml", "chain_replication_steps": 2}, token_loss
    ) as trainer:
        for step, batch in enumerate(TOKEN_BATCHES):
            if (step, RANK) == (3, 1):
                os._exit(0)
            trainer.step(batch)
        assert [stage["ranks"] for stage in trainer.plan(batch).stages] == [[0], [1], [0]]
    train_eagerly(expected, sgd(expected), token_loss, TOKEN_BATCHES)
    assert_same_weights(model, expected)


def fit_moves_with_its_best_checkpoint():
    for shift, epochs in enumerate((1, 2)):
        move_to("fit", shift)
        model = mlp()
        with trainer_of(model, **AUTO) as trainer:
            done = trainer.fit(BATCHES, BATCHES[:1], epochs=epochs, keep_best=True)
            assert (trainer.epoch, done.steps) == (epochs, len(BATCHES))
        assert_trained(model, BATCHES * epochs)
    assert RANK or Path("run/best/checkpoints/step-00000008").exists()


def checkpoints_that_cannot_be_resumed():
    move_to("runs")
    continue_loop(0, 2)
    host = move_to("runs", 1)
    continue_loop(0, 3, run_dir="other")  # the same settings, but another run
    if host == 1:
        Path("other").rename("run")
    for shift in (0, 1):
        move_to("runs", shift)
        with pytest.raises(millrace.Error, match=r"another checkpoint .* neither continues the other"):
            _ = trainer_of(mlp(), **AUTO).global_step
    barrier("refused")
    if (host := move_to("runs")) == 0:
        shutil.rmtree("run")
    with pytest.raises(millrace.Error, match="process 0 starts a new run"):
        trainer_of(mlp(), resume="run" if host == 1 else None).step(BATCHES[0])
    if host == 1:
        Path("run/checkpoints/step-00000003/manifest.json").write_text("{")
    with pytest.raises(millrace.Error, match=r"process 1 .* cannot read it"):
        trainer_of(mlp(), **AUTO).step(BATCHES[0])


def scripts_with_their_own_barriers():
    move_to("barriers")
    continue_loop(0, 2)
    if RANK == 0:
        trainer_of(mlp(), **AUTO).close()  # alone
    model = mlp()
    with trainer_of(model, **AUTO) as trainer:
        for reader in reversed(range(SIZE)):
            with warnings.catch_warnings(action="error"):
                assert reader != RANK or (trainer.global_step, trainer.epoch) == (2, 0)
            barrier(f"printed-{reader}")
        if RANK:
            with pytest.raises(millrace.Error, match="on another host"):
                trainer.state_dict()
        barrier("read")
        trainer.step(BATCHES[2])
    assert_trained(model, BATCHES[:3])
    trainer = trainer_of(mlp(), resume=None if RANK else "run")
    with pytest.raises(millrace.Error, match=r"was given global_step 0 .* resumes at step 3"):
        trainer.step(BATCHES[trainer.global_step])


def a_reader_alone():
    """Process 0 reads a checkpoint with a trainer of its own, and then all start a new run."""
    move_to("alone")
    continue_loop(0, 2)
    if RANK:
        with pytest.raises(millrace.Error, match="on another host, or missing"):
            trainer_of(mlp(), resume="run").state_dict()
    for index, options in enumerate([{"resume": "run"}, AUTO]):
        if index:
            os.environ.update(TORCHELASTIC_RUN_ID="test", LOCAL_WORLD_SIZE=str(SIZE))  # one host
        if RANK == 0:
            with trainer_of(mlp(), **options) as trainer:
                (saved := mlp()).load_state_dict(trainer.state_dict())
                assert not index or trainer.global_step == 2
            assert_trained(saved, BATCHES[:2])
        with trainer_of(model := mlp(), run_dir=f"new{index}") as trainer:
            trainer.fit(BATCHES[:1])
        assert_trained(model, BATCHES[:1])


def a_position_read_alone():
    """Process 0 has a trainer of its own, while the others wait in their next one or at a barrier."""
    move_to("position")
    continue_loop(0, 2)
    for index, options in enumerate([{}, {"resume": "auto"}, {}]):
        if RANK == 0:
            with trainer_of(model := mlp(), **AUTO) as trainer:
                assert trainer.global_step == 2
            assert_trained(model, BATCHES[:2])
        if index == 2:
            barrier("closed")
        continue_loop(0, 1, **{"run_dir": f"new{index}", "resume": None} | options)
    continue_loop(2, 3)


def a_position_read_in_a_new_run():
    move_to("new")
    for reader in range(SIZE):
        with trainer_of(mlp(), run_dir=f"run{reader}", resume="auto") as trainer:
            barrier(f"created-{reader}")
            with warnings.catch_warnings(action="error"):
                assert reader != RANK or trainer.global_step == 0
            barrier(f"new-{reader}")
            trainer.step(BATCHES[0])


def folders_with_other_names():
    move_to("names")
    for first in (0, 1):
        continue_loop(first, first + 1, run_dir=f"run-of-{RANK}")


def a_late_host_with_a_finished_run():
    move_to("finished")
    continue_loop(0, 2)
    if RANK:
        barrier("finished")
    continue_loop(2, 2)
    if not RANK:
        barrier("finished")
    barrier("loaded")


def a_late_host_with_the_checkpoint():
    """A new process 0 cannot tell it from a host that never comes. The first batch then raises."""
    move_to("late")
    continue_loop(0, 2)
    move_to("replacement") if RANK == 0 else move_to("late", 1)
    if RANK:
        barrier("late")
    trainer = trainer_of(mlp(), **AUTO)
    if not RANK:
        with pytest.warns(UserWarning, match="have not answered"):
            assert trainer.global_step == 0
        barrier("late")
    with pytest.raises(millrace.Error, match=r"was given global_step 0 .* resumes at step 2"):
        trainer.step(BATCHES[0])
    trainer.close()
    continue_loop(2, 3)


def init_weights_in_one_process():
    move_to("one-sided")
    save_file(mlp().state_dict(), "initial.safetensors")
    for host in (0, 1):
        train = {"init_weights": "initial.safetensors"} if host == RANK else {}
        with pytest.raises(millrace.Error, match=r"only some processes were given .*init_weights"):
            trainer_of(mlp(), train=train).step(BATCHES[0])


def a_base_that_a_callback_edits():
    peft, transformers = map(importlib.import_module, ("peft", "transformers"))
    move_to("edited")
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=11, n_embd=80, n_layer=2, n_head=2)
    transformers.GPT2LMHeadModel(config).save_pretrained("base")
    base = transformers.GPT2LMHeadModel.from_pretrained("base")
    model, edited = peft.get_peft_model(base, peft.LoraConfig()), base.transformer.h[0].mlp.c_fc.weight
    batch = dict.fromkeys(("input_ids", "labels"), torch.arange(24).view(4, 6) % 11)

    def edit(event):
        edited.detach().add_(1)

    with trainer_of(model, loss=None, callbacks=[edit]) as trainer:
        trainer.fit([batch])
        trainer.export_weights("tuned")
    assert RANK or torch.equal(
        millrace._native.map_weights("tuned")["transformer.h.0.mlp.c_fc.weight"], edited
    )


def initial_state():
    move_to("initial")
    state = wide_mlp().state_dict()
    state["2.weight"][-1, -1] += RANK == 1
    Path("folder").mkdir()
    save_file(state, "folder/model.safetensors")
    with pytest.raises(millrace.Error, match=r"process 1 .* other values of 2.weight"):
        trainer_of(wide_mlp(), train={"init_weights": "folder"}).step(BATCHES[0])
    model = mlp()
    optimizer = sgd(model)
    train_eagerly(model, optimizer, F.cross_entropy, [] if RANK else BATCHES[:1])
    with millrace.Trainer(model, optimizer, loss=F.cross_entropy, parallel=STAGES, verbose=False) as trainer:
        trainer.step(BATCHES[1])
    assert_trained(model, BATCHES[:2])


def resident_bytes(field):
    status = dict(line.split(":") for line in Path("/proc/self/status").read_text().splitlines())
    return int(status[field].split()[0]) << 10


def periodic_checkpoints_gather_nothing():
    move_to("periodic")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 512), *(nn.Linear(512, 512) for _ in range(24)), nn.Linear(512, 3))
    state_bytes = 2 * sum(each.nbytes for each in model.double().parameters())
    train = {"checkpoint_every_steps": 3, "checkpoint_in_background": True}
    resident = {}

    def measure(event):
        resident[event.step] = resident_bytes("RssAnon")

    with trainer_of(model, train=train, callbacks=[measure], run_dir="run") as trainer:
        trainer.fit(BATCHES[:5])
    assert RANK or resident[5] - resident[2] < state_bytes / 2, resident


def parallelize_needs_the_secret():
    os.environ["TORCHELASTIC_RUN_ID"] = "test"
    model = millrace.parallelize(mlp(), verbose=False)
    assert f"each of {SIZE} processes holds the whole model" in str(millrace.explain(model))
    model(BATCHES[0][0])
    for secret in ("that of another job", ""):
        os.environ["MILLRACE_SECRET"] = secret if RANK == SIZE - 1 else SECRET
        with pytest.raises(millrace.Error, match="another secret"):
            millrace.parallelize(mlp())


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    importlib.import_module("torch._dynamo")  # optimizers do, in every host
    failed = [name for name in sys.argv[1:] if not passes_on_all_hosts(globals()[name])]
    sys.exit(f"failed: {failed}" if failed else 0)
