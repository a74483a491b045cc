"""`millrace run`, `doctor --hosts` and the start of workers, on this machine."""

import contextlib
import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import millrace
from millrace import _hosts

SECRET = "0123456789abcdef"
WAITING = "import sys; print('running', flush=True); sys.stdin.read()"


def start(*words, **variables):
    return subprocess.Popen(
        [sys.executable, "-m", "millrace", *words],
        env=os.environ | variables,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def finish(process, text=""):
    out, err = process.communicate(text, timeout=120)
    return process.returncode, out, err


def children(pid):
    tasks = Path(f"/proc/{pid}/task").iterdir()
    return [int(child) for task in tasks for child in (task / "children").read_text().split()]


def supervisor_of(script):
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            words = file.read_bytes().split(b"\0")
            if words[1:2] == [b"internal-supervisor"] and json.loads(words[2])["script"] == script:
                return int(file.parent.name)
    raise AssertionError(f"process {script} has no supervisor")


def has_ended(descriptor):
    return bool(select.select([descriptor], [], [], 60)[0])


def by_hand(world_size):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    return {"WORLD_SIZE": str(world_size), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}


@pytest.fixture
def fake_ssh(monkeypatch):
    """`ssh://good` is this machine. Other hosts fail as their names say."""
    Path("ssh").write_text(
        "#!/bin/sh\n"
        'echo "$@" >> "$0.log"\n'
        '[ "$3" = ssh://down ] && { echo "ssh: connect to host down port 22: No route" >&2; exit 255; }\n'
        'exec setsid -w sh -c "$4"\n'
    )
    Path("old").write_text("#!/bin/sh\necho 'millrace: unknown subcommand' >&2\nexit 2\n")
    Path("hangs").write_text("#!/bin/sh\nexec sleep 600\n")
    for name in ("ssh", "old", "hangs"):
        Path(name).chmod(0o755)
    monkeypatch.setenv("MILLRACE_SSH", str(Path("ssh").absolute()))
    monkeypatch.setenv("SSH_CONNECTION", "127.0.0.1 1 127.0.0.1 22")


def test_the_script_runs_as_under_python():
    Path("tune.py").write_text(
        "import os, sys\n"
        "print(__name__, sys.argv, input(), 'millrace' in sys.modules, 'SLURM_NTASKS' in os.environ)\n"
        "sys.exit(7)\n"
    )
    words = ["--hosts", "", "--json", "[a,b]", "-h"]
    expected = f"__main__ {['tune.py', *words]} typed False False\n"
    assert finish(start("run", "tune.py", *words, SLURM_NTASKS="4"), "typed\n") == (7, expected, "")
    assert finish(start("run", "-m", "json.tool", "--compact"), "[1, 2]") == (0, "[1,2]\n", "")
    status, _, err = finish(start("run", "--processes", "2", "missing.py"))
    assert status == 2
    assert "missing.py: expected a Python script" in err


def test_settings_stay_unless_there_is_a_launcher():
    settings = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500", "OMPI_MCA_btl": "self"}
    Path("tune.py").write_text(f"import os; print(len({set(settings)} & set(os.environ)))")
    assert finish(start("run", "tune.py", **settings)) == (0, "3\n", "")
    assert finish(start("run", "tune.py", RANK="0", WORLD_SIZE="1", **settings)) == (0, "0\n", "")


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL], ids=["ctrl-c", "killed"])
def test_workers_end_with_the_script_but_not_with_each_other(ending):
    Path("tune.py").write_text(WAITING)
    script = start("run", "--processes", "3", "tune.py")
    assert script.stdout.readline() == "running\n"
    assert not children(script.pid)  # which a loop of os.wait() would wait for
    supervisor = supervisor_of(script.pid)
    first, second = children(supervisor)
    survivors = [os.pidfd_open(pid) for pid in (supervisor, second)]
    os.kill(first, signal.SIGKILL)
    assert "(process 1) was killed by signal 9" in script.stderr.readline()
    assert not select.select(survivors, [], [], 0)[0]
    os.killpg(script.pid, ending)
    script.wait(60)
    status, _, err = finish(script)
    assert status == -ending
    assert "the script ended without using its workers" in err
    assert all(map(has_ended, survivors))
    for descriptor in survivors:
        os.close(descriptor)


def test_a_worker_started_by_hand_needs_the_secret_which_the_script_does_not_see():
    Path("tune.py").write_text("import os; print({'RANK', 'MASTER_ADDR', 'MILLRACE_SECRET'} & {*os.environ})")
    job = by_hand(2)
    script = start("run", "tune.py", RANK="0", MILLRACE_SECRET=SECRET, **job)
    for secret, complaint in [("", "MILLRACE_SECRET is not set"), (SECRET[::-1], "has another secret")]:
        status, _, err = finish(start("run", "absent.py", RANK="1", MILLRACE_SECRET=secret, **job))
        assert status == 2
        assert complaint in err
    worker = start("run", "absent.py", RANK="1", MILLRACE_SECRET=SECRET, **job)
    assert finish(script)[:2] == (0, "set()\n")
    assert finish(worker) == (0, "", "millrace: the script ended without using this worker (process 1)\n")


def test_start_names_the_hosts_and_stop_ends_their_workers(fake_ssh):
    before = {*children(os.getpid())}
    hosts = _hosts.start(["ssh://good", "localhost devices=cuda:1"])
    assert (hosts.names, hosts.devices) == (["localhost", "ssh://good"], ["cuda:1"])
    assert hosts.place.num_processes == 2
    assert "MILLRACE_SECRET=" not in Path("ssh.log").read_text()
    (supervisor,) = {*children(os.getpid())} - before
    (ssh,) = children(supervisor)
    hosts.stop()
    hosts.stop()
    assert not Path(f"/proc/{supervisor}").exists()
    assert not Path(f"/proc/{ssh}").exists()


def test_start_raises_one_line(fake_ssh):
    with pytest.raises(
        millrace.Error, match=r"^cannot log in to ssh://down \(.* port 22: No route\); check .*$"
    ):
        _hosts.start(["localhost", "ssh://down"])
    for hosts in ([], [2], 2, "node2"):
        with pytest.raises(millrace.Error, match=r"^hosts: "):
            _hosts.start(hosts)


def test_only_the_script_itself_gets_the_workers(monkeypatch):
    monkeypatch.setenv("MILLRACE_SUPERVISOR", f"{os.getppid()}:name")
    assert _hosts.launched() is None


def test_rejected_arguments_leave_the_workers_in_standby(monkeypatch):
    monkeypatch.setenv("MILLRACE_SUPERVISOR", f"{os.getpid()}:name")
    monkeypatch.setattr(_hosts, "_launched_hosts", lambda name: pytest.fail("the workers were taken"))
    with pytest.raises(millrace.Error, match="unknown key"):
        millrace.parallelize(torch.nn.Linear(1, 1), parallel={"typo": 1})


def test_launched_workers_are_not_offered_after_a_failed_join(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    hosts = _hosts.start(["localhost"] * 2)
    monkeypatch.setenv("MILLRACE_SUPERVISOR", f"{os.getpid()}:name")
    monkeypatch.setattr(_hosts, "_launched_hosts", lambda name: hosts)
    monkeypatch.setattr(millrace._native, "Job", interrupt)
    with pytest.raises(KeyboardInterrupt):
        millrace.parallelize(torch.nn.Linear(1, 1))
    with pytest.raises(millrace.Error, match=r"^the script's workers have ended; start the script again$"):
        millrace.parallelize(torch.nn.Linear(1, 1))


def test_a_supervisor_of_another_user_is_refused(monkeypatch):
    name, user = f"millrace-test-{os.getpid()}", os.geteuid()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind("\0" + name)
        listener.listen()
        monkeypatch.setattr(os, "geteuid", lambda: user + 1)
        with pytest.raises(millrace.Error, match=rf"belongs to another user \({user}\)"):
            _hosts.StartedHosts(name)


def test_doctor_reports_a_program_that_hangs(fake_ssh):
    Path("hosts.txt").write_text(f"localhost\nssh://stuck program={Path('hangs').absolute()}\n")
    status, out, _ = finish(start("doctor", "--hosts", "hosts.txt", "--json", MILLRACE_JOIN_TIMEOUT_S="1"))
    answer = json.loads(out)
    assert status == 1
    assert [host["host"] for host in answer["hosts"]] == ["localhost"]
    (fault,) = answer["faults"]
    assert fault["host"] == "ssh://stuck"
    # On a busy machine, the login may be too slow already.
    assert re.search(r"\(process 1\) has not connected to port \d+|cannot log in", fault["message"])


def test_doctor_reports_every_host(fake_ssh):
    Path("hosts.txt").write_text(
        f"localhost\nssh://down\nssh://old program={Path('old').absolute()}\n"
        "ssh://bare program=/absent/millrace\nssh://good devices=cuda:99\n"
    )
    status, out, _ = finish(start("doctor", "--hosts", "hosts.txt", "--json"))
    answer = json.loads(out)
    assert status == 1
    assert [host["host"] for host in answer["hosts"]] == ["localhost", "ssh://good"]
    assert all(host["cores"] > 0 and host["free_memory_bytes"] > 0 for host in answer["hosts"])
    faults = {fault["host"]: fault["message"] for fault in answer["faults"]}
    assert len(faults) == 4
    assert "port 22" in faults["ssh://down"]
    assert "an older version of Millrace" in faults["ssh://old"]
    assert "Millrace was not found" in faults["ssh://bare"]
    assert "has no cuda:99" in faults["ssh://good"]
