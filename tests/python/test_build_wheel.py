"""What a wheel bundles, and where it runs. tests/portability installs the real one."""

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROVIDED = ["libtorch_cuda.so", "libc10_cuda.so", "libnccl.so.2", "libcudart.so.13", "libmpi.so.40"]


def link(name, *needed):
    command = ["cc", "-shared", "-o", name, f"-Wl,-soname,{name},--no-as-needed", *needed, "-xc", os.devnull]
    subprocess.run(command, check=True, timeout=60)


def test_the_script_bundles_no_library_of_pytorch_nccl_or_mpi(tmp_path, monkeypatch):
    """Stand-ins for pip and the toolchain supply a tiny wheel."""
    monkeypatch.chdir(tmp_path)
    for name in (needed := [*PROVIDED, "libother.so.1"]):
        link(name)
    link("native.so", *needed)
    tag = "py3-none-" + sysconfig.get_platform().replace("-", "_")
    with zipfile.ZipFile(plain := tmp_path / f"tiny-1-{tag}.whl", "w") as wheel:
        wheel.write("native.so", "tiny/native.so")
        wheel.writestr("tiny-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1\n")
        wheel.writestr("tiny-1.dist-info/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: false\nTag: {tag}\n")
        wheel.writestr("tiny-1.dist-info/RECORD", "".join(f"{name},,\n" for name in wheel.namelist()))
    Path("pip.py").write_text(
        f"import shutil, sys\nshutil.copy({plain.name!r}, sys.argv[sys.argv.index('--wheel-dir') + 1])"
    )
    shutil.copytree(ROOT / "scripts", "scripts")
    Path("scripts/toolchain.sh").write_text(
        "toolchain=$PWD; use_toolchain() { :; }; link_oldest_libstdcxx() { :; }; copy_licenses() { :; }"
    )
    Path("lib").symlink_to(".")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    subprocess.run(["scripts/build_wheel.sh", "dist"], check=True, timeout=120)
    (repaired,) = Path("dist").glob("*manylinux*.whl")
    with zipfile.ZipFile(repaired) as wheel:
        assert re.findall(r"tiny\.libs/(\w+)", " ".join(wheel.namelist())) == ["libother"]


def test_releases_need_no_newer_glibc_than_pytorch():
    script = (ROOT / "scripts/build_wheel.sh").read_text()
    (ours,) = re.findall(r"--plat manylinux_2_(\d+)", script)
    theirs = re.findall(r"manylinux_2_(\d+)", importlib.metadata.distribution("torch").read_text("WHEEL"))
    assert int(ours) <= min(map(int, theirs))
