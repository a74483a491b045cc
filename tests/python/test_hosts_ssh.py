"""Users' login shells, ssh configurations and host files, and connections that end."""

import json
import os
import shutil
import signal
from pathlib import Path

import pytest
from hosting import LanguageModel, remote_devices, train_step, worker_processes
from launching import fake_ssh, finish, hide_millrace_from, start, write_program  # noqa: F401
from parallelizing import assert_same_script
from ssh_hosts import wait_until
from test_run import children, has_ended, open_process
from torch.optim import AdamW

import millrace
from millrace._launch import hosts
from millrace._parallel.routing.attachment import attachment_of
from millrace._system import installation

pytestmark = pytest.mark.usefixtures("fake_ssh")


@pytest.mark.parametrize("shell", ["tcsh", "bash"])
def test_any_login_shell_starts_a_worker_with_the_cache_of_its_line(shell):
    folder = Path("it's!a\\\\b$HOME").absolute()
    Path("good.sh").write_text(f'exec setsid -w {shell} -c "$command"')
    write_program(folder / "millrace", f'#!/bin/sh\nexec "{installation.PROGRAM}" "$@"\n')
    Path("hosts.txt").write_text(f"localhost\nssh://good program={folder}/millrace cache={folder}\n")
    words = ["--hosts", "hosts.txt", "--env", "MILLRACE_CACHE=/absent", "--json"]
    status, out, err = finish(start("doctor", *words))
    assert status == 0, out + err
    assert json.loads(out)["hosts"][1]["cache"] == str(folder)


def test_the_worker_is_copied_into_the_cache_of_its_line():
    default, chosen = hide_millrace_from("bare"), Path("chosen").absolute()
    write_program("bare.bin/head", "#!/bin/sh\necho 'Disk quota exceeded' >&2\nexit 1\n")
    with pytest.raises(
        millrace.Error, match=rf"{chosen} on .*quota exceeded\); write `ssh://bare cache=PATH`"
    ):
        hosts.start(["localhost", f"ssh://bare cache={chosen}"])
    assert (chosen / "workers").is_dir() and not default.exists()
    with pytest.raises(millrace.Error, match="`localhost` is this machine; set MILLRACE_CACHE"):
        hosts.start([f"localhost cache={chosen}", "ssh://bare"])


@pytest.mark.skipif(not shutil.which("ssh"), reason="needs ssh")
def test_ssh_sends_probes_and_uses_no_terminal_whatever_its_configuration(monkeypatch):
    Path("config").write_text(
        "RequestTTY force\nRemoteCommand tmux\nServerAliveInterval 0\nServerAliveCountMax 2\n"
    )
    write_program("bin/ssh", f'#!/bin/sh\n{shutil.which("ssh")} -G -F config "$@" > settings\nexit 255\n')
    monkeypatch.setenv("PATH", str(Path("bin").absolute()), prepend=":")
    monkeypatch.delenv("MILLRACE_SSH")
    with pytest.raises(millrace.Error, match="cannot log in"):
        hosts.start(["ssh://good"])
    settings = dict(line.split(" ", 1) for line in Path("settings").read_text().splitlines())
    assert settings["requesttty"] == "false" and "remotecommand" not in settings
    assert 0 < int(settings["serveraliveinterval"]) <= 60
    assert int(settings["serveraliveinterval"]) * int(settings["serveralivecountmax"]) > 24 * 3600


def test_training_outlives_the_ssh_connection(capfd):
    def script(wrap):
        model = wrap(LanguageModel())
        optimizer = AdamW(model.parameters())
        yield train_step(model, optimizer)
        if attachment_of(model):
            (supervisor,) = {*children(os.getpid())} - before
            (ssh,) = children(supervisor)
            workers.extend(map(open_process, worker_processes()))
            os.kill(ssh, signal.SIGKILL)
            wait_until(lambda: "lost its ssh connection" in capfd.readouterr().err)
        for _ in range(3):
            yield train_step(model, optimizer)
        assert not attachment_of(model) or remote_devices(model.parameters())

    # The other host's input and output end with the connection.
    Path("good.sh").write_text('cat | setsid sh -c "$command" 2>&1 | cat; exit')
    before, workers = {*children(os.getpid())}, []
    assert_same_script(script, None, hosts=["localhost", "ssh://good"], train={"trained_weights": "workers"})
    (worker,) = workers
    assert has_ended(worker)
    os.close(worker)


def test_a_long_host_file_starts_a_few_dozen_logins_and_ends_at_the_first_failure():
    os.mkfifo("never")
    # All wait, until the last of the first 32 fails.
    write_program(
        "ssh",
        '#!/bin/sh\necho "$3" >> logins\n[ "$3" = ssh://h31 ] || read -r line < never\nexit 255\n',
    )
    with pytest.raises(millrace.Error, match=r"^cannot log in to ssh://h31;"):
        hosts.start([f"ssh://h{number}" for number in range(1000)])
    assert set(Path("logins").read_text().split()) <= {f"ssh://h{number}" for number in range(32)}
