"""A script's hosts sleep, lose their links, crash and return. They have a real sshd, and no Millrace.

CHAOS_SEEDS selects the runs with adapters: `0-49` is fifty of them, and `7` is one.
"""

import itertools
import json
import os
import random
import re
import shutil
import signal
import sys
import time
from pathlib import Path

import pytest
from ssh_hosts import LAN, TUNNEL, SshHosts, wait_until

SCRIPT = str(Path(__file__).with_name("interrupted_training.py"))
TUNING = str(Path(__file__).with_name("interrupted_tuning.py"))
SEEDS = [int(each) for each in os.environ.get("CHAOS_SEEDS", "0-9").split("-")]
NAMES = ["node1", "node2", "node3"]
TIMEOUT_S = 12


@pytest.fixture(scope="module")
def caches(tmp_path_factory):
    """Is shared, so that the worker is copied once."""
    yield (folder := tmp_path_factory.mktemp("hosts"))
    shutil.rmtree(folder)


@pytest.fixture
def hosts(caches):
    Path("hosts.txt").write_text("\n".join(NAMES))
    with SshHosts(len(NAMES), caches) as made:
        yield made


def start_training(hosts, kind, *options, script=SCRIPT, **parallel):
    """Every host gets layers, although the model is too small to gain from that."""
    keys = json.dumps({"workers": len(NAMES), "replicas": 1} | parallel)
    run = hosts.millrace("run", "--hosts", "hosts.txt", *options, script, kind, keys)
    run.await_line("^step 3$")
    return run


def await_steps(run, count=3):
    for _ in range(count):
        run.await_line("^step", len(run.lines))


def await_all_in_use(hosts, run):
    def are_in_use():
        jobs = json.loads(hosts.sh(1, f"{sys.executable} -m millrace status --json 2>/dev/null"))["jobs"]
        rows = [
            host for job in jobs for host in job.get("hosts", ()) if host["state"] in ("script", "worker")
        ]
        return sorted(row["host"] for row in rows if row.get("layers", "no layers") != "no layers") == NAMES

    wait_until(
        lambda: run.process.poll() is not None or are_in_use(),
        explain=lambda: re.sub(r"(?m)^step \d+\n", "", run.text),
        pause_s=1,
    )
    await_steps(run)


def finish_training(hosts, run):
    Path("stop").touch()
    assert "the weights are PyTorch's" in run.finish()
    wait_until(lambda: not any(hosts.processes(host, "internal-worker") for host in hosts.numbers))
    return run.text


def disturb(hosts, fault, host, seconds):
    if fault == "kill":
        hosts.kill_worker(host)
    with hosts.asleep(host) if fault == "sleep" else hosts.unplugged(host):
        time.sleep(seconds)


def await_return(hosts, run):
    """A change of the host file ends the pause before a lost host is tried again."""
    Path("rest").touch()
    await_steps(run, 2)
    Path("hosts.txt").write_text("\n".join([*NAMES, f"# {len(run.lines)}"]))
    await_all_in_use(hosts, run)
    Path("rest").unlink()


@pytest.mark.parametrize("seed", range(SEEDS[0], SEEDS[-1] + 1))
def test_lora_loses_nothing_and_uses_every_host_that_returns(hosts, seed):
    draw = random.Random(seed)
    layout = draw.choice([{"replicas": 1}, {"replicas": 1}, {"replicas": 3}])
    run = start_training(hosts, str(seed), script=TUNING, timeout_s=TIMEOUT_S, **layout)
    for _ in range(2):
        for fault in draw.sample(["sleep", "cut", "kill", "kill", "kill"], 2):
            time.sleep(2 * draw.random() ** 2)  # the second may fall into the recovery from the first
            seconds = 0 if fault == "kill" else draw.uniform(0, 1.5 * TIMEOUT_S)
            disturb(hosts, fault, draw.choice([2, 3]), seconds)
        await_return(hosts, run)
    finish_training(hosts, run)


def test_ctrl_c_ends_the_wait_of_lora_for_a_silent_host(hosts):
    run = start_training(hosts, "lora", timeout_s=600)
    script = int(re.search(r"process (\d+) starts", run.text)[1])
    with hosts.asleep(2):
        run.await_line("waiting for node2")
        hosts.signal([script], signal.SIGINT)
        assert run.process.wait(120) != 0
    run.await_line("KeyboardInterrupt")


def test_returns_of_a_host_cost_the_others_no_memory(hosts):
    run, megabytes = start_training(hosts, "lora"), []
    others = [re.search(r"process (\d+) starts", run.text)[1], *hosts.processes(2, "internal-worker")]
    for _ in range(6):
        lines = len(run.lines)
        hosts.kill_worker(3)
        run.await_line("lost the worker on node3|node3.*was killed", lines)
        await_return(hosts, run)
        statuses = (Path(f"/proc/{each}/status").read_text() for each in others)
        megabytes.append(sum(int(re.search(r"RssAnon:\s*(\d+)", each)[1]) for each in statuses) >> 10)
    assert megabytes[-1] - megabytes[0] < 32, megabytes  # measuring a link takes 16 at each end
    finish_training(hosts, run)


@pytest.mark.parametrize("seed", range(10, 20))
def test_full_training_loses_only_the_steps_since_its_checkpoint(hosts, seed):
    run, draw = start_training(hosts, "full", "--max-restarts", "2"), random.Random(seed)
    for fault in draw.sample([draw.choice(["sleep", "cut"]), "kill"], 2):
        time.sleep(2 * draw.random())
        disturb(hosts, fault, draw.choice([2, 3] if fault == "kill" else [1, 2, 3]), draw.uniform(0, 12))
        await_steps(run)
    await_all_in_use(hosts, run)
    before, _, after = finish_training(hosts, run).partition("lost the worker on")
    last_step = int(re.findall(r"(?m)^step (\d+)", before)[-1])
    if resumed := re.search(r"starts at step (\d+)", after):
        assert "restart 2" not in after and int(resumed[1]) >= last_step - 5
    else:  # the script has a copy of all weights just after a save
        assert last_step % 5 == 0, run.text


@pytest.mark.parametrize("host", [1, 2])
def test_full_training_waits_for_a_host_that_sleeps_for_minutes_and_says_so(hosts, host):
    run = start_training(hosts, "full")
    start_s = time.monotonic()
    disturb(hosts, "sleep", host, 135)
    times = [start_s, *(at_s for at_s, line in run.lines if "waiting for node2" in line), time.monotonic()]
    assert host == 1 or max(later - earlier for earlier, later in itertools.pairwise(times)) < 10.5
    await_steps(run)
    assert "lost" not in finish_training(hosts, run).partition("step 3")[2]


def test_a_dead_worker_ends_the_wait_at_once(hosts):
    run = start_training(hosts, "full")
    hosts.signal(hosts.processes(2, "internal-worker"), signal.SIGSTOP)
    run.await_line("waiting for node2")
    hosts.kill_worker(2)
    assert run.process.wait(20) == 1 and "the only copy of a tensor was on node2" in run.text


def test_a_silent_host_returns_without_its_ssh_connection(hosts):
    """The kernel gives that connection up when its probes stay unanswered for 15 minutes."""
    run = start_training(hosts, "full")
    with hosts.asleep(2):
        run.await_line("waiting for node2")
        clients = (
            each for each in hosts.processes(1, "-F") if "node2" in Path(f"/proc/{each}/cmdline").read_text()
        )
        hosts.signal(clients, signal.SIGTERM)
        run.await_line("node2 .* lost its ssh connection")
    await_steps(run)
    assert "lost the worker" not in finish_training(hosts, run)


def test_a_vpn_carries_all_traffic_and_nothing_listens_elsewhere(hosts):
    hosts.millrace("doctor", "--hosts", "hosts.txt").finish()  # copies the worker over the fast network
    hosts.add_slow_tunnel()
    Path("hosts.txt").write_text(f"{TUNNEL}2\n{TUNNEL}3\n")
    keys = json.dumps({"workers": 3, "replicas": 1})
    run, sockets = hosts.millrace("run", "--hosts", "hosts.txt", SCRIPT, "lora", keys), set()

    def has_trained():
        for host in hosts.numbers:
            rows = (row.split() for row in hosts.sh(host, "ss -atnH").splitlines())
            sockets.update(
                row[3] for row in rows if row[0] in ("LISTEN", "ESTAB") and not row[3].endswith(":22")
            )
        return "step 12\n" in run.text or run.process.poll() is not None

    wait_until(has_trained, 600, lambda: run.text, pause_s=0.3)
    text = finish_training(hosts, run)
    assert len(sockets) > 6 and all(each.startswith(TUNNEL) for each in sockets), sockets
    assert LAN not in text and re.search(r"link .*Mbit/s, 4\d ms round trip", text)
    start_s = next(at_s for at_s, line in run.lines if "converting" in line)
    times = [at_s for at_s, _ in run.lines if at_s >= start_s]
    assert max(later - earlier for earlier, later in itertools.pairwise(times[:-1])) < 10.5, text
