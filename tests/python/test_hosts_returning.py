"""Hosts that fall silent, return or are added during training, and what the user sees of them."""

import copy
import os
import re
import signal
import threading
from pathlib import Path

import pytest
import torch
import transformers
from hosting import (
    HOSTS,
    LanguageModel,
    cluster_of,
    kill_worker,
    tokens,
    train_step,
    with_adapters,
    worker_processes,
)
from launching import fake_ssh, finish, start, status_of  # noqa: F401
from parallelizing import assert_same_script
from ssh_hosts import wait_until
from training import only_with_full

import millrace
from millrace._parallel.routing.attachment import attachment_of

pytestmark = [
    pytest.mark.usefixtures("fake_ssh"),
    pytest.mark.filterwarnings("ignore:millrace. lost the worker"),
]


def names_in_use(model):
    groups = attachment_of(model).report.main_plan().groups
    return {device.name for group in groups for device in group if device.link}


@pytest.mark.parametrize(
    "parallel",
    [pytest.param({"workers": 2}, marks=only_with_full), {"plan": "auto"}],
    ids=["required", "planned"],
)
def test_a_lost_host_is_tried_until_it_returns_and_gets_layers_again(parallel):
    def script(wrap):
        model = wrap(with_adapters(LanguageModel(width=64)))
        optimizer = torch.optim.AdamW(each for each in model.parameters() if each.requires_grad)
        for step in range(6):
            if attachment_of(model) and step == 2:
                Path("b.down").touch()
                kill_worker()
            if attachment_of(model) and step == 4:
                assert not names_in_use(model)
                assert re.search(r"(?m)^lost +ssh://b$", table := str(millrace.explain(model)))
                assert "ssh://b:" not in table
                wait_until(lambda: "No route" in status_of(os.getpid())["hosts"][1].get("problem", ""))
                Path("b.down").unlink()
                wait_until(lambda: cluster_of(model).has_newcomers)
            yield train_step(model, optimizer, tokens(16, 64))  # large enough for a second host to pay
        assert not attachment_of(model) or names_in_use(model) == {"ssh://b"}

    (explanation,) = assert_same_script(script, parallel, hosts=["localhost", "ssh://b"])
    assert "ssh://b, which has returned" in str(explanation)


def test_a_host_that_is_added_to_the_file_joins_full_training_between_two_steps(capfd):
    Path("hosts.txt").write_text("localhost\nssh://b\n")

    def script(wrap):
        model = wrap(LanguageModel(blocks=8, width=64))
        optimizer = torch.optim.AdamW(model.parameters())
        for step in range(5):
            for call in range(2):
                if attachment_of(model) and (step, call) == (2, 1):
                    Path("hosts.txt").write_text("localhost\nssh://b\nssh://c slots=oops\n")
                    wait_until(lambda: "hosts.txt:3" in capfd.readouterr().err)
                    Path("hosts.txt").write_text("localhost\nssh://b\nssh://c\n")
                    wait_until(lambda: cluster_of(model).has_newcomers)
                loss = model(tokens())[0]
                loss.backward()
                yield loss
            assert not attachment_of(model) or len(cluster_of(model).live_devices) == 2 + (step > 2)
            optimizer.step()
            optimizer.zero_grad()
        if attachment_of(model):
            assert names_in_use(model) == {"ssh://b", "ssh://c"}
            first, _, newcomer = cluster_of(model).live_devices
            assert newcomer.memory_bytes < first.memory_bytes  # a third of the machine's, against a half

    assert_same_script(script, {"workers": 3}, hosts="hosts.txt")


@pytest.mark.parametrize("has_adapters", [False, True])
def test_a_host_that_joins_under_a_delay_loses_no_pending_gradient(has_adapters):
    Path("hosts.txt").write_text("localhost\nssh://b\n")
    plain = with_adapters(LanguageModel(blocks=8)) if has_adapters else LanguageModel(blocks=8)
    parallel = {"schedule": "pipedream-2bw", "workers": 3}
    model = millrace.parallelize(copy.deepcopy(plain), hosts="hosts.txt", parallel=parallel)
    optimizers = {side: torch.optim.AdamW(side.parameters(), 0.01) for side in (model, plain)}
    earlier = {}
    for step, batch in enumerate(tokens() for _ in range(7)):
        if step == 3:
            Path("hosts.txt").write_text("localhost\nssh://b\nssh://c\n")
            wait_until(lambda: cluster_of(model).has_newcomers)
        train_step(model, optimizers[model], batch)
        plain(batch)[0].backward()
        for each in plain.parameters():
            each.grad, earlier[each] = earlier.get(each), each.grad
        optimizers[plain].step()
        optimizers[plain].zero_grad()
    assert names_in_use(model) == {"ssh://b", "ssh://c"}
    millrace.release(model)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), atol=1e-9, rtol=0)


def test_a_newcomer_that_dies_while_it_joins_costs_nothing(monkeypatch):
    Path("hosts.txt").write_text("localhost\nssh://b\n")

    def kill_then_regroup(regroup, worker):
        os.kill(worker, signal.SIGKILL)
        return regroup()

    def script(wrap):
        model = wrap(LanguageModel())
        optimizer = torch.optim.AdamW(model.parameters())
        yield train_step(model, optimizer)
        if attachment_of(model):
            cluster, known = cluster_of(model), set(worker_processes())
            Path("hosts.txt").write_text("localhost\nssh://b\nssh://c\n")
            wait_until(lambda: cluster.has_newcomers)
            Path("c.down").touch()
            (worker,), regroup = set(worker_processes()) - known, cluster._regroup
            monkeypatch.setattr(cluster, "_regroup", lambda: kill_then_regroup(regroup, worker))
        yield train_step(model, optimizer)
        yield train_step(model, optimizer)

    with pytest.warns(UserWarning, match="ssh://c cannot join"):
        assert_same_script(script, None, hosts="hosts.txt")


def test_a_silent_host_with_the_only_copy_is_awaited_until_ctrl_c(capfd):
    model = millrace.parallelize(LanguageModel(), hosts=["localhost", "ssh://b"])
    optimizer = torch.optim.AdamW(model.parameters())
    train_step(model, optimizer)
    assert "trained weights live on the workers, so losing one ends the script" in capfd.readouterr().out
    (worker,), seen = worker_processes(), {}

    def has_said_so():
        seen["err"] = capfd.readouterr().err
        return "waiting for" in seen["err"]

    def watch_and_interrupt():
        try:
            wait_until(has_said_so)
            seen["status"] = status_of(os.getpid())
        finally:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    os.kill(worker, signal.SIGSTOP)
    (watcher := threading.Thread(target=watch_and_interrupt)).start()
    with pytest.raises(KeyboardInterrupt):
        train_step(model, optimizer)
    watcher.join()
    assert re.search(r"waiting for ssh://b, last heard \d+ s ago; .* giving up at 30 min", seen["err"])
    assert (
        seen["status"]["phase"] == "waiting for ssh://b" and seen["status"]["hosts"][1]["state"] == "silent"
    )
    with (
        pytest.warns(UserWarning, match="it held trained weights"),
        pytest.raises(millrace.Error, match="only copy"),
    ):
        train_step(model, optimizer)
    cluster_of(model).close()
    assert not worker_processes()


def test_a_lost_worker_costs_no_checkpoint_of_torch_save():
    model = millrace.parallelize(LanguageModel(), hosts=HOSTS[:2], verbose=False)
    optimizer = torch.optim.AdamW(model.parameters())
    train_step(model, optimizer)
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "last.pt")
    saved = Path("last.pt").read_bytes()
    train_step(model, optimizer)
    kill_worker()
    with pytest.raises(millrace.Error, match="only copy"):
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "last.pt")
    assert Path("last.pt").read_bytes() == saved
    cluster_of(model).close()


def test_an_interrupted_checkpoint_of_transformers_is_set_aside():
    class KillBeforeSecondSave(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 2:
                kill_worker()

    sizes = {"vocab_size": 23, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, num_hidden_layers=2))
    millrace.parallelize(model, hosts=HOSTS[:2], verbose=False)
    data = [{"input_ids": each, "labels": each} for each in tokens(16)]
    arguments = transformers.TrainingArguments(
        "out", max_steps=3, save_steps=1, use_cpu=True, disable_tqdm=True
    )
    with pytest.raises(millrace.Error, match="only copy") as raised:
        transformers.Trainer(model, arguments, train_dataset=data, callbacks=[KillBeforeSecondSave()]).train()
    assert "out/incomplete-checkpoint-2" in str(raised.value)
    assert transformers.trainer_utils.get_last_checkpoint("out") == "out/checkpoint-1"
    cluster_of(model).close()


def test_status_and_report_show_a_running_job_and_keep_its_text_as_text():
    host, script = "ssh://<i>b", "<b>&\x1b.py"
    Path("hosts.txt").write_text(f"localhost\n{host}\n")
    Path(script).write_text(
        "import torch, millrace\n"
        "layers = [torch.nn.Linear(64, 64) for _ in range(4)]\n"
        "model = millrace.parallelize(type('<u>Net', (torch.nn.Sequential,), {})(*layers), verbose=False)\n"
        "optimizer = torch.optim.SGD(model.parameters())\n"
        "for step in range(4):\n"
        "    model(torch.ones(8, 64)).sum().backward(), optimizer.step()\n"
        "input('trained\\n')\n"
    )
    running = start("run", "--hosts", "hosts.txt", "--report", "job.html", script)
    assert running.stdout.readline() == "trained\n"
    job, (_, text, _) = status_of(running.pid), finish(start("status"))
    assert finish(running, "\n")[0] == 0
    assert job["phase"] == "training" and job["step_s"] > 0 and "limit" in job["conclusion"]
    assert [each["host"] for each in job["hosts"]] == ["localhost", host]
    assert all(each["layers"] != "no layers" and each["peak_memory_bytes"] > 5e7 for each in job["hosts"])
    assert re.search(rf"{host}: worker; .*; peak memory .*bit/s", text) and "\x1b" not in text
    page = Path("job.html").read_text()
    assert re.search(r"Conclusion</h2>\s*<p>[^<]*limit", page) and "peak memory" in page and "bit/s" in page
    assert "&lt;i&gt;b" in page and "<i>b" not in page and "<u>Net" not in page
