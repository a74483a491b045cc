"""`millrace run`, `doctor --hosts` and the start of workers, on this machine."""

import contextlib
import ctypes
import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from launching import fake_ssh, finish, start, write_program  # noqa: F401

import millrace
from millrace._launch import hosts as _hosts
from millrace._system import installation

pytestmark = pytest.mark.usefixtures("fake_ssh")

SECRET = "0123456789abcdef"
WAITING = "import sys; print('running', flush=True); sys.stdin.read()"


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


def kill_worker_of(script):
    (process,) = children(supervisor_of(script))
    while Path(f"/proc/{process}/cmdline").read_text().split("\0")[1] != "internal-worker":
        process = children(process)[0]
    os.kill(process, signal.SIGKILL)


def open_process(pid):
    """Returns a descriptor of the process. Conda's builds of Python lack os.pidfd_open."""
    pidfd_open = 434  # on x86-64 and aarch64
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(pidfd_open, pid, 0)
    assert descriptor >= 0, os.strerror(ctypes.get_errno())
    return descriptor


def has_ended(descriptor):
    return bool(select.select([descriptor], [], [], 60)[0])


def by_hand(world_size):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    return {"WORLD_SIZE": str(world_size), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}


def test_the_script_runs_as_under_python():
    Path("tune.py").write_text(
        "import os, sys\n"
        "print(__name__, sys.argv, input(), 'millrace' in sys.modules, 'SLURM_NTASKS' in os.environ)\n"
        "sys.exit(7)\n"
    )
    words = ["--hosts", "", "--json", "[a,b]", "-h"]
    expected = f"__main__ {['tune.py', *words]} typed False False\n"
    status, out, err = finish(start("run", "tune.py", *words, SLURM_NTASKS="4"), "typed\n")
    assert (status, out) == (7, expected)
    assert re.fullmatch("millrace: options after the script go to the script.* put --hosts before it\n", err)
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
    survivors = [open_process(pid) for pid in (supervisor, second)]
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


def test_start_names_the_hosts_and_stop_ends_their_workers():
    before = {*children(os.getpid())}
    hosts = _hosts.start(["ssh://good", "localhost devices=cuda:1"])
    assert (hosts.first.names, hosts.devices) == (["localhost", "ssh://good"], ["cuda:1"])
    assert hosts.first.place.num_processes == 2
    assert "MILLRACE_SECRET=" not in Path("ssh.log").read_text()
    (supervisor,) = {*children(os.getpid())} - before
    (ssh,) = children(supervisor)
    hosts.stop()
    hosts.stop()
    assert not Path(f"/proc/{supervisor}").exists()
    assert not Path(f"/proc/{ssh}").exists()


@pytest.mark.parametrize("command", ["run", "train"])
def test_values_of_variables_are_in_no_command_line(command):
    value = b"private" + bytes(range(1, 256)) * 100 + b" \\0101\\c%s\n\n"
    # The other host's `sh` records the variables, and the command lines of itself and its ancestors.
    write_program(
        "bin/sh",
        f"#!/bin/sh\nout={Path.cwd()} pid=$$\n"
        '[ -z "$GIVEN" ] || printf %s "$NAMED$GIVEN" > "$out/values"\n'
        f'while [ "$pid" -gt 1 ] && [ "$pid" != {os.getpid()} ]; do\n'
        '  cat "/proc/$pid/cmdline" >> "$out/commands"\n'
        '  pid=$(sed -n "s/^PPid:\\t//p" "/proc/$pid/status")\n'
        'done\nexec /bin/sh "$@"\n',
    )
    Path("good.sh").write_text(f"unset NAMED; PATH={Path.cwd()}/bin:$PATH")
    Path("hosts.txt").write_text("localhost\nssh://good\n")
    Path("empty.py").touch()
    Path("run.toml").write_text(
        '[model]\nname = "mlp"\nwidth = 4\n[data]\nname = "synthetic"\n[train]\nmax_steps = 1\n'
    )
    words = ["--hosts", "hosts.txt", "--env", "NAMED", "--env", b"GIVEN=" + value]
    file = "empty.py" if command == "run" else "run.toml"
    status, _, err = finish(start(command, *words, file, NAMED=os.fsdecode(value)))
    assert status == 0, err
    assert Path("values").read_bytes() == 2 * value
    assert b"private" not in Path("commands").read_bytes() + Path("ssh.log").read_bytes()


def test_start_raises_one_line():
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
    monkeypatch.setattr(_hosts, "StartedHosts", lambda *_: pytest.fail("the workers were taken"))
    with pytest.raises(millrace.Error, match="unknown key"):
        millrace.parallelize(torch.nn.Linear(1, 1), parallel={"typo": 1})


def test_launched_workers_are_not_offered_after_a_failed_join(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    hosts = _hosts.start(["localhost"] * 2)
    monkeypatch.setenv("MILLRACE_SUPERVISOR", f"{os.getpid()}:name")
    monkeypatch.setattr(_hosts, "_launched_hosts", {"name": hosts})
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


# Prints what each socket among the arguments answers to the account of the first.
ASK_STATUS = """
import os, socket, sys
os.setuid(int(sys.argv[1]))
for name in sys.argv[2:]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.settimeout(30)
        connection.connect("\\0" + name)
        print(connection.recv(1 << 16).decode(), end="")
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change to another account")
def test_another_account_gets_no_status():
    started = _hosts.start(["localhost", "localhost"])
    own = {each.readlink().name for each in Path(f"/proc/{started._supervisor.pid}/fd").iterdir()}
    rows = map(str.split, Path("/proc/net/unix").read_text().splitlines())
    (name,) = {row[7][1:] for row in rows if f"socket:[{row[6]}]" in own and "-status-" in row[-1]}
    answers = [
        subprocess.check_output([sys.executable, "-c", ASK_STATUS, user, name]) for user in ("0", "65534")
    ]
    started.stop()
    assert b"localhost" in answers[0] and answers[1] == b""


def test_doctor_reports_a_program_that_hangs():
    Path("hosts.txt").write_text(f"localhost\nssh://stuck program={Path('hangs').absolute()}\n")
    status, out, _ = finish(start("doctor", "--hosts", "hosts.txt", "--json", MILLRACE_JOIN_TIMEOUT_S="1"))
    answer = json.loads(out)
    assert status == 1
    assert [host["host"] for host in answer["hosts"]] == ["localhost"]
    (fault,) = answer["faults"]
    assert fault["host"] == "ssh://stuck"
    # On a busy machine, the login may be too slow already.
    assert re.search(r"\(process 1\) has not connected to port \d+|cannot log in", fault["message"])


def test_doctor_reports_every_host():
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


def test_doctor_shows_the_links_and_a_machine_that_is_listed_twice():
    Path("hosts.txt").write_text("localhost\nssh://good\n")
    status, out, _ = finish(start("doctor", "--hosts", "hosts.txt"))
    assert status == 0
    assert re.search(r"(?m)^link: localhost to ssh://good: [\d.]+ [MG]bit/s, [\d.]+ ms round trip$", out)
    assert "note: localhost and ssh://good are the same machine" in out


@pytest.mark.parametrize(
    ("host", "remedy"),
    [
        ("ssh://stranger", "run `.*ssh ssh://stranger` once"),
        ("ssh://locked", "run `ssh-copy-id ssh://locked`"),
    ],
)
def test_a_refused_login_has_its_own_remedy(host, remedy):
    with pytest.raises(millrace.Error, match=remedy):
        _hosts.start([host])


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (["--hosts", "node1,node2", "tune.py"], "--hosts takes a file with one host per line"),
        (["--max-restarts", "1", "-"], "cannot read standard input again"),
        (["--max-restarts", "-1", "tune.py"], "--max-restarts"),
        (["--report", "tune.py", "tune.py"], "tune.py"),
        (["--report", "notes.txt", "tune.py"], "ends in .html"),
    ],
)
def test_bad_options_start_nothing(words, complaint):
    Path("tune.py").write_text(WAITING)
    status, out, err = finish(start("run", *words))
    assert (status, out) == (2, "") and complaint in err
    assert Path("tune.py").read_text() == WAITING


def test_a_failed_script_runs_again_on_the_hosts_that_answer():
    Path("hosts.txt").write_text("localhost\nssh://good\n")
    Path("tune.py").write_text(
        "import os, pathlib\n"
        "print(restarts := os.environ['MILLRACE_RESTARTS'], flush=True)\n"
        "pathlib.Path('good.down').touch()\n"
        "os.kill(os.getpid(), 9) if restarts == '0' else exit(5)\n"
    )
    status, out, err = finish(start("run", "--max-restarts", "2", "--hosts", "hosts.txt", "tune.py"))
    assert (status, out) == (5, "0\n1\n2\n")
    assert re.search(r"killed by signal 9.*; restart 1 of 2", err) and "status 5; restart 2 of 2" in err
    assert err.count("cannot log in to ssh://good") == 2
    status, out, err = finish(start("run", "--max-restarts", "2", "--hosts", "hosts.txt", "tune.py"))
    assert (status, out, len(err.splitlines())) == (1, "", 1)  # the first start needs all hosts


def test_a_stop_signal_reaches_the_script_and_causes_no_restart():
    Path("tune.py").write_text(f"import signal; signal.signal(15, lambda *_: exit(9)); {WAITING}")
    script = start("run", "--max-restarts", "2", "tune.py")
    assert script.stdout.readline() == "running\n"
    script.terminate()
    script.wait(60)
    assert finish(script) == (9, "", "")


def test_a_worker_is_started_again_after_the_program_was_reinstalled():
    package, program = Path(millrace.__file__).resolve().parent, Path("bin/millrace-torch").absolute()
    program.parent.mkdir()
    Path("lib").symlink_to(package / "lib")
    shutil.copy(package / "bin/millrace", "bin")
    shutil.copy(package / "bin/millrace-torch", program)
    Path("hosts.txt").write_text("localhost\nssh://good\n")
    Path("tune.py").write_text(WAITING)
    command = ["bin/millrace", "run", "--hosts", "hosts.txt", "tune.py"]
    libraries = f"{installation.TORCH / 'lib'}:{package.parent / 'millrace.libs'}"  # the second is a wheel's
    environment = installation.program_environment() | {"LD_LIBRARY_PATH": libraries}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, env=environment, text=True, **pipes) as script:
        assert script.stdout.readline() == "running\n"
        assert "the same machine" in script.stderr.readline()
        Path(shutil.copy(program, "new")).replace(program)
        kill_worker_of(script.pid)
        assert "the script continues without it" in script.stderr.readline()
        assert "the same machine" in script.stderr.readline()  # which is said of each new worker
        assert finish(script)[0] == 0
