"""A host without Millrace gets this machine's worker."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from hosting import LanguageModel, tokens, worker_processes
from launching import fake_ssh, hide_millrace_from, write_program  # noqa: F401
from training import only_with_full

import millrace
from millrace._launch import hosts
from millrace._system import installation

pytestmark = pytest.mark.usefixtures("fake_ssh")

HOSTS = ["localhost", "ssh://bare"]
OF_GLIBC = re.compile(r"ld-linux|lib(c|m|dl|rt|util|pthread|nss_\w+|resolv)\.so")


def test_the_worker_is_copied_once_and_a_damaged_file_again(capfd):
    cache = hide_millrace_from("bare")
    model = millrace.parallelize(LanguageModel(), hosts=HOSTS)
    assert model(tokens())[0].isfinite() and millrace.explain(model).stages > 1
    (worker,) = worker_processes()
    mapped = set(re.findall(r"(?m) r-xp .*? (/.*)$", Path(f"/proc/{worker}/maps").read_text()))
    assert {each for each in mapped if not each.startswith(str(cache)) and not OF_GLIBC.search(each)} == set()
    assert not list(cache.rglob("libtorch_cuda*"))
    millrace.release(model)
    assert Path("ssh.log").read_text().count("BatchMode") == 3  # a look, the copy and the start
    assert re.search(
        r"ssh://bare has no matching Millrace, so \d+.* MB .* are copied", capfd.readouterr().err
    )

    hosts.start(HOSTS).stop()
    assert "cop" not in capfd.readouterr().err

    (library,) = (each for each in cache.rglob("libc10.so") if not each.is_symlink())
    whole = library.read_bytes()
    library.write_bytes(bytes(len(whole)))
    hosts.start(HOSTS).stop()
    assert library.read_bytes() == whole
    assert f"so {len(whole) / 1e6:.1f} MB" in capfd.readouterr().err


def test_an_interrupted_copy_leaves_nothing_to_run():
    cache = hide_millrace_from("bare")
    write_program("bare.bin/head", "#!/bin/sh\nexec /usr/bin/head -c 999\n")
    with pytest.raises(millrace.Error, match=r"on ssh://bare \(the checksum of millrace-torch is wrong\)"):
        hosts.start(HOSTS)
    assert not [each for each in cache.rglob("*") if not each.is_dir()]


@pytest.mark.parametrize(
    ("program", "answer", "reason"),
    [
        ("uname", "riscv64", f"it runs riscv64 riscv64, and this machine Linux {os.uname().machine}"),
        ("getconf", "glibc 2.12", r"it has glibc 2.12, and the worker needs glibc 2\.\d\d"),
        ("getconf", "", "it has no GNU C library"),
    ],
)
def test_a_host_that_cannot_run_it_gets_one_line(program, answer, reason):
    cache = hide_millrace_from("bare")
    write_program(f"bare.bin/{program}", f"#!/bin/sh\necho {answer}\n")
    with pytest.raises(
        millrace.Error, match=f"^[^\n]*cannot be copied there: {reason}.*; install Millrace.*$"
    ):
        hosts.start(HOSTS)
    assert not cache.exists()


def test_nothing_is_copied_to_a_host_that_cannot_connect_back():
    cache = hide_millrace_from("bare")
    write_program("bare.bin/bash", "#!/bin/sh\necho 'bash: connect: No route to host' >&2\nexit 1\n")
    with pytest.raises(
        millrace.Error,
        match=r"ssh://bare: it cannot reach port \d+ .* 127.0.0.1 \(No route to host\).*MASTER_ADDR",
    ):
        hosts.start(HOSTS)
    assert not [each for each in cache.rglob("*") if not each.is_dir()]


def needed_glibc(file):
    """The newest version among the symbols that the file takes from glibc, such as (2, 34)."""
    symbols = subprocess.check_output(["nm", "--dynamic", "--undefined-only", file], text=True)
    return max(tuple(map(int, each.split("."))) for each in re.findall(r"@GLIBC_([\d.]+)", symbols))


@only_with_full
def test_a_host_with_an_older_glibc_uses_its_own_cpp_runtime(monkeypatch):
    package = Path(installation.PROGRAM).parents[1]
    own = [
        package / "bin/millrace-torch",
        package / "lib/libmillrace.so",
        package / "lib/libmillrace_core.so",
    ]
    oldest = max(map(needed_glibc, own))
    known = subprocess.check_output(["/sbin/ldconfig", "-p"], text=True)
    runtime = max(re.findall(r"libgcc_s\.so\.1 \(libc6,.* => (.*)", known), key=needed_glibc)
    if needed_glibc(runtime) <= oldest:
        pytest.skip("no libgcc_s here needs a newer glibc than Millrace")
    Path("runtime").mkdir()
    Path("runtime/libgcc_s.so.1").symlink_to(runtime)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(Path("runtime").resolve()), prepend=":")
    cache = hide_millrace_from("bare")
    write_program("bare.bin/getconf", f"#!/bin/sh\necho glibc {oldest[0]}.{oldest[1]}\n")
    hosts.start(HOSTS).stop()
    copied = {each.name for each in cache.rglob("*.so*")}
    assert "libc10.so" in copied and not copied & {"libstdc++.so.6", "libgcc_s.so.1"}


def test_a_key_forbids_copying():
    cache = hide_millrace_from("bare")
    with pytest.raises(millrace.Error, match="Millrace was not found on ssh://bare"):
        hosts.start(["localhost", "ssh://bare copy=no"])
    assert not cache.exists()
