"""Runs a study: on each link, first DDP and then `millrace compare --until`."""

import json
import os
import secrets
import subprocess
import sys
from pathlib import Path
from typing import Any

from speed.link import SKIPPED
from speed.processes import RunError, call
from speed.program import ROOT

from .baseline import DDP, Baseline
from .studies import FAST_MBIT, Study

TIMEOUT_S = 3600


def _write(path: Path, value: object) -> Path:
    path.write_text(json.dumps(value, default=str))
    return path


def _prepare_task(study: Study, folder: Path) -> None:
    def convert() -> None:
        from .converted import write_task

        write_task(study.task, study.smoke, folder)

    if not (folder / "model").exists():
        folder.mkdir(parents=True, exist_ok=True)
        call(convert, folder / "convert.log", TIMEOUT_S)


def _write_config(study: Study, mbit: int, task: Path, folder: Path) -> Path:
    """The cluster file spares each candidate the time of measuring the link."""
    level = {"size": 2, "bandwidth_bytes_per_s": mbit * 1e6 / 8, "latency_s": 1e-4}
    cluster = _write(folder / "cluster.json", {"level": [level]})
    tables = {
        "model": {"path": task / "model"},
        "data": {"name": "tensors", "path": task / "data.safetensors"},
        "parallel": {"workers": 2, "threads": 1, "pin_threads": False, "cluster": cluster, "timeout_s": 300},
        "train": study.train | {"drop_last": True},
    }
    return _write(folder / "run.json", tables)


def _compare(study: Study, mbit: int, config: Path, flags: list[str]) -> None:
    command = ["timeout", str(TIMEOUT_S), str(ROOT / "bench/two_hosts.sh"), f"{mbit}mbit", str(config)]
    command += [f"--until={study.metric}={study.target}", f"--eval-every={study.eval_samples}"]
    command += [f"--seeds={study.seeds}", f"--output={config.parent}", "--resume", *flags]
    variables = {"SUBCOMMAND": "compare", "ENGINE": study.backend, "MILLRACE_SECRET": secrets.token_hex(32)}
    variables["MILLRACE_CACHE"] = str(config.parents[1] / "cache")
    with subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, stdin=subprocess.DEVNULL) as process:
        try:
            status = process.wait()
        finally:
            process.terminate()  # not SIGKILL, so that the script removes its namespaces
    if status == SKIPPED:
        sys.exit(SKIPPED)
    if status != 0:
        raise RunError(f"millrace compare ended with status {status}")


def link_folder(work: Path, name: str, mbit: int) -> Path:
    return work / f"{name}-{mbit}mbit"


def measure(name: str, study: Study, work: Path) -> list[dict[str, Any]]:
    """Each link's curves.json, with its rate. The link changes no update, so only the first one tunes."""
    task = work / study.task
    _prepare_task(study, task)
    links: list[dict[str, Any]] = []
    for mbit in study.links_mbit:
        if mbit is None:
            with Baseline(study, FAST_MBIT, task / "data.safetensors") as baseline:
                mbit = baseline.paper_link_mbit()
        print(f"\n{study.title} at {mbit} Mbit/s", flush=True)
        folder = link_folder(work, name, mbit)
        folder.mkdir(exist_ok=True)
        tuned = {each["name"]: each["runs"][0]["lr"] for each in links[0]["candidates"]} if links else {}
        flags = [] if tuned else ["--lr=" + ",".join(map(str, study.rates))]
        for label, settings in study.candidates.items():
            flags.append(f"--candidate={label}:{settings}" + (f",train.lr={tuned[label]}" if tuned else ""))
        if study.ddp_bucket_mb is not None:
            with Baseline(study, mbit, task / "data.safetensors") as baseline:
                ddp = baseline.candidate([tuned[DDP]] if tuned else study.rates)
            flags.append(f"--baseline={_write(folder / 'ddp.json', {'candidates': [ddp]})}")
        _compare(study, mbit, _write_config(study, mbit, task, folder), flags)
        links.append({"mbit": mbit, **json.loads((folder / "curves.json").read_text())})
    return links
