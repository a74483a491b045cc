"""Under OMP_PROC_BIND, OpenMP binds the main thread to one core. Millrace still uses all of them."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

CPUS = sorted(os.sched_getaffinity(0))
BOUND = os.environ | {"OMP_PROC_BIND": "true", "OMP_NUM_THREADS": "1"}
pytestmark = pytest.mark.skipif(len(CPUS) < 2, reason="needs two CPUs")


def test_workers_and_local_processes_get_all_cpus():
    result = subprocess.run(
        [sys.executable, __file__], env=BOUND, capture_output=True, text=True, timeout=300
    )
    assert result.returncode == 0, result.stderr
    found = json.loads(result.stdout)
    assert found["main"] == CPUS[:1] and found["usable"] == found["child"] == CPUS
    assert len(found["new threads"]) >= 4 and all(cpus == CPUS for cpus in found["new threads"])


def test_the_command_finds_all_cores():
    def machine(environment):
        command = [os.environ["MILLRACE"], "doctor", "--json"]
        return json.loads(subprocess.check_output(command, env=environment, timeout=300))["machine"]

    assert machine(BOUND) == machine(os.environ)


def main():
    import torch

    import millrace
    from millrace import _native
    from millrace._training.local_workers import LocalWorkers

    def threads():
        return {int(path.name) for path in Path("/proc/self/task").iterdir()}

    children = LocalWorkers(2)
    found = {"child": sorted(os.sched_getaffinity(children._children[1][0].pid))}
    children.stop()
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    model(torch.ones(4, 4)).sum().backward()
    before = threads()
    millrace.parallelize(model, parallel={"stages": 2, "threads": 2}, verbose=False)
    model(torch.ones(4, 4)).sum().backward()
    found["new threads"] = [sorted(os.sched_getaffinity(thread)) for thread in threads() - before]
    print(json.dumps(found | {"main": sorted(os.sched_getaffinity(0)), "usable": _native.usable_cpus()}))


if __name__ == "__main__":
    main()
