"""Runs the `millrace` command, with an ssh whose hosts are all this machine."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import millrace

# A host ssh://NAME is down while a file NAME.down exists. NAME.sh may change `command` or the environment.
FAKE_SSH = r"""#!/bin/sh
echo "$@" >> "$0.log"
host=${0%/*}/${3#ssh://} command=$4
[ -e "$host.down" ] && { echo "ssh: connect to host ${3#ssh://} port 22: No route" >&2; exit 255; }
[ -e "$host.sh" ] && . "$host.sh"
exec setsid -w sh -c "$command"
"""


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


def status_of(script):
    """What `millrace status --json` says of that process."""
    jobs = json.loads(finish(start("status", "--json"))[1])["jobs"]
    (job,) = (job for job in jobs if job.get("pid") == script)
    return job


def write_program(name, text):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)
    Path(name).chmod(0o755)


def hide_millrace_from(host, more=""):
    """Gives the host its own cache, and no Millrace. The folder `HOST.bin` comes first in its PATH."""
    package = Path(millrace.__file__).resolve().parent
    Path(f"{host}.sh").write_text(
        f"command=$(printf %s \"$command\" | sed 's#{package}#/absent#g')\n"
        f'export PATH="$host.bin:/usr/bin:/bin" MILLRACE_CACHE="$host cache:\'"\n{more}'
    )
    return Path(f"{host} cache:'").absolute()


@pytest.fixture
def fake_ssh(monkeypatch):
    """`ssh://good` works. Other hosts fail as their names say."""
    write_program("ssh", FAKE_SSH)
    write_program("old", "#!/bin/sh\necho 'millrace: unknown subcommand' >&2\nexit 2\n")
    write_program("hangs", "#!/bin/sh\nexec sleep 600\n")
    Path("down.down").touch()
    Path("stranger.sh").write_text("echo 'Host key verification failed.' >&2; exit 255")
    Path("locked.sh").write_text("echo 'me@locked: Permission denied (publickey,password).' >&2; exit 255")
    monkeypatch.setenv("MILLRACE_SSH", str(Path("ssh").absolute()))
    monkeypatch.setenv("SSH_CONNECTION", "127.0.0.1 1 127.0.0.1 22")
