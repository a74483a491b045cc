"""`millrace cost`, `autoscale` and `job` as a user runs them. Nothing here contacts a scheduler."""

import json
import os
import re
import subprocess
from pathlib import Path

import kubernetes_validate
import pytest

ROOT = Path(__file__).resolve().parents[3]
CONFIG = ROOT / "examples/pipeline.toml"
CLOUD = ROOT / "examples/cloud.toml"
COST = ["cost", ROOT / "examples/profile.json", "--cluster", CLOUD, "--steps=500000", "--batch=256"]
AUTOSCALE = ["autoscale", "--cluster", CLOUD, "--service-s=0.1", "--load=10,30,90,30,10"]
SLURM = ["job", "slurm", CONFIG, "--run-dir=run"]
KUBERNETES = ["job", "kubernetes", CONFIG, "--run-dir=run", "--image=millrace:1", "--volume-claim=shared"]
TEXTS = ["a b", 'it\'s "x"', "$HOME $(RANK) $$ `true` \\ * %j; #", "a\n#SBATCH --nodes=9\n", "caf\u00e9"]


def millrace(*arguments, status=0):
    command = [os.environ["MILLRACE"], *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=120, check=False)
    assert done.returncode == status, done.stderr
    return done.stderr if status else done.stdout


def answer(*arguments):
    return json.loads(millrace(*arguments, "--json"))


def with_run_dir(arguments, text):
    return [f"--run-dir={text}" if argument == "--run-dir=run" else argument for argument in arguments]


@pytest.mark.parametrize(
    ("hours", "market", "machines"), [(24, "spot", 1), (12, "spot", 2), (5.3, "on-demand", 3)]
)
def test_the_deadline_decides_the_plan(hours, market, machines):
    result = answer(*COST, f"--deadline-hours={hours}")
    best = result["cheapest"]
    assert result["simulated"]
    assert (best["market"], best["machines"]) == (market, machines)
    assert best["cost"] == min(offer["cost"] for offer in result["offers"] if offer["p95_s"] <= hours * 3600)


def test_more_machines_are_not_slower():
    result = answer(*COST)
    steps_s = [offer["step_s"] for offer in result["offers"] if offer["market"] == "on-demand"]
    assert steps_s == sorted(steps_s, reverse=True)
    assert result["notes"] == ["the fastest plan for 4 machines uses only 12 of their 16 devices"]


def test_the_cost_of_a_plan_is_its_simulated_time_at_the_price():
    chosen = answer(*COST, "--deadline-hours=12", "-o", "plan.json")
    flags = ["--profile", COST[1], "--cluster", CLOUD, "--batch=256"]
    step_s = answer("simulate", "plan.json", *flags)["step_s"]
    on_demand, spot = answer(*COST, "--plan=plan.json")["offers"]
    assert on_demand["cost"] == pytest.approx(2 * 12 * (120 + 500000 * step_s + 10) / 3600)
    assert spot["cost"] == pytest.approx(chosen["cheapest"]["cost"])


def test_a_million_devices_are_rejected_with_the_limit():
    Path("big.toml").write_text(
        "[[level]]\nsize=1000000\nbandwidth_bytes_per_s=1e9\n[price]\nmachine_per_hour=1\n"
    )
    assert "limit of 65,536" in millrace(
        "cost", COST[1], "--cluster=big.toml", "--steps=9", "--batch=8", status=2
    )


def test_the_autoscaler_costs_less_than_the_peak_and_waits_less_than_the_mean():
    scaled, peak, mean = answer(*AUTOSCALE)["policies"]
    assert peak["cost"] == pytest.approx(4 * 12 * 2.5)
    assert scaled["cost"] < 0.6 * peak["cost"]
    assert peak["p99_s"] < scaled["p99_s"] < 0.2 * mean["p99_s"]


@pytest.mark.parametrize("text", TEXTS)
def test_a_slurm_script_passes_text_unchanged(text, tmp_path):
    srun = tmp_path / "srun"
    srun.write_text("#!/bin/sh\nprintf '%s\\0' \"$@\"\n")
    srun.chmod(0o755)
    millrace(*with_run_dir(SLURM, text), f"--program={text}", "-n", 4, "--processes=2", "-o", "job.sh")
    printed = subprocess.check_output(["/bin/sh", "job.sh"], env={"PATH": str(tmp_path)}, timeout=60)
    train = ["train", str(CONFIG), f"--run-dir={text}", "--resume=auto", "--set=parallel.workers=4"]
    assert printed.decode().split("\0") == ["--cpus-per-task=2", text, *train, ""]


def test_a_slurm_script_requests_resources_by_node():
    script = millrace(
        *SLURM, "-n", 4, "--processes=4", "--nodes=2", "--gpus=1", "--memory-gib=8", "--minutes=60"
    )
    expected = ["--nodes=2", "--ntasks=4", "--ntasks-per-node=2", "--gres=gpu:2", "--mem=16G", "--time=60"]
    assert set(expected) <= set(re.findall(r"^#SBATCH (.*)", script, re.MULTILINE))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([*SLURM, "--processes=2"], None),
        ([*SLURM, "--gpus=2", "--set=train.device=cuda"], None),
        (["job", "slurm", ROOT / "examples/fashion_mnist.toml", "--run-dir=run", "--processes=2"], None),
        (with_run_dir(KUBERNETES, "/work/run"), None),
        ([*SLURM, "--gpus=2"], "train.device is `cpu`"),
        ([*SLURM, "--set=train.device=cuda"], "requests no GPU"),
        ([*SLURM, "--gpus=4", "--set=train.device=cuda"], "4 GPUs for 2 workers"),
        ([*SLURM, "--gpus=2", "--set=train.device=cuda:0"], "all workers use"),
        ([*SLURM, "--cpus=2", "--set=parallel.threads=2"], "--cpus 4"),
        ([*SLURM, "--memory-gib=1", "--set=parallel.memory_bytes=1e9"], "raise --memory-gib"),
        ([*SLURM, "--processes=2", "--set=parallel.max_restarts=1"], "no effect"),
        ([*SLURM, "--processes=2", "--backend=nccl"], "needs GPUs"),
        ([*KUBERNETES, "--processes=2", "--gpus=1", "--set=train.device=cuda"], "one pod per node"),
        ([*KUBERNETES, "--set=data.path=/data"], "the image must contain it"),
        (with_run_dir(KUBERNETES, "/workspace"), "checkpoints are lost"),
        (with_run_dir(KUBERNETES, "../run"), "checkpoints are lost"),
    ],
)
def test_a_job_warns_of_requests_that_contradict_the_run(arguments, expected):
    warnings = answer(*arguments)["warnings"]
    assert len(warnings) == (expected is not None)
    assert all(expected in warning for warning in warnings)


def container_of(job):
    return job["spec"]["template"]["spec"]["containers"][0]


@pytest.mark.parametrize("version", ["1.31", "1.37"])
def test_a_kubernetes_manifest_follows_the_schema(version):
    flags = ["--processes=2", "--gpus=1", "--memory-gib=8", "--minutes=60", "--name=lenet"]
    service, job, secret = json.loads(millrace(*KUBERNETES, *flags))["items"]
    for resource in (service, job, secret):
        assert kubernetes_validate.validate(resource, version, strict=True) == version

    assert job["spec"]["completions"] == job["spec"]["parallelism"] == 2
    assert job["spec"]["template"]["spec"]["subdomain"] == service["metadata"]["name"] == "lenet"
    variables = {variable["name"]: variable.get("value") for variable in container_of(job)["env"]}
    assert variables == {
        "RANK": None,
        "WORLD_SIZE": "2",
        "MASTER_ADDR": "lenet-0.lenet",
        "MASTER_PORT": "29500",
        "MILLRACE_JOIN_TIMEOUT_S": "600",
        "MILLRACE_SECRET": None,
    }

    container_of(job)["workingDirectory"] = "/work"
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(job, version, strict=True)


def command_of(job):
    """The kubelet reduces $$ to $, and replaces $(NAME) by a variable."""
    return [
        re.sub(r"\$\$|\$\(\w+\)", lambda found: "$" if found[0] == "$$" else "EXPANDED", word)
        for word in container_of(job)["command"]
    ]


@pytest.mark.parametrize("text", TEXTS)
def test_a_kubernetes_manifest_passes_text_unchanged(text):
    job = json.loads(millrace(*with_run_dir(KUBERNETES, text)))["items"][1]
    assert command_of(job) == ["millrace", "train", str(CONFIG), f"--run-dir={text}", "--resume=auto"]


def write_program(name, body):
    Path(name).write_text(f"#!/bin/sh\n{body}\n")
    Path(name).chmod(0o755)


@pytest.mark.parametrize(("first", "second", "status"), [(0, 0, 0), (1, 2, 2), (143, 1, 1), (143, 0, 143)])
def test_a_pod_runs_the_processes_of_a_node(first, second, status):
    write_program("program", f"echo $RANK,$LOCAL_RANK; exit $((LOCAL_RANK ? {second} : {first}))")
    flags = ["-n", 4, "--processes=4", "--nodes=2", "--gpus=1", "--program=./program"]
    job = json.loads(millrace(*KUBERNETES, *flags))["items"][1]
    assert job["spec"]["completions"] == 2
    assert container_of(job)["resources"]["limits"] == {"cpu": "6", "nvidia.com/gpu": "2"}
    assert {"name": "shm", "mountPath": "/dev/shm"} in container_of(job)["volumeMounts"]
    variables = {each["name"]: each.get("value", "1") for each in container_of(job)["env"]}
    done = subprocess.run(command_of(job), env=variables, capture_output=True, text=True, timeout=60)
    assert (sorted(done.stdout.split()), done.returncode) == (["2,0", "3,1"], status)


def test_only_failures_use_up_the_restarts_of_a_kubernetes_job():
    job = json.loads(millrace(*KUBERNETES, "--processes=2", "--set=parallel.max_restarts=7"))["items"][1]
    assert job["spec"]["backoffLimit"] == 14
    stopped, preempted = (
        rule for rule in job["spec"]["podFailurePolicy"]["rules"] if rule["action"] == "Ignore"
    )
    assert 143 in stopped["onExitCodes"]["values"]
    assert preempted["onPodConditions"][0]["type"] == "DisruptionTarget"


def test_every_job_gets_a_new_secret():
    write_program("srun", 'printf %s "$MILLRACE_SECRET"')
    millrace(*SLURM, "-o", "job.sh")
    secrets = set()
    Path("job.json").touch(0o644)
    for _ in range(2):
        secrets.add(subprocess.check_output(["/bin/sh", "job.sh"], env={"PATH": "."}, text=True, timeout=60))
        millrace(*KUBERNETES, "-o", "job.json")
        assert Path("job.json").stat().st_mode & 0o077 == 0
        secrets.add(json.loads(Path("job.json").read_text())["items"][2]["stringData"]["secret"])
    assert len(secrets) == 4 and all(re.fullmatch("[0-9a-f]{64}", each) for each in secrets)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([*COST, "--deadline-hours=1"], "the fastest takes"),
        ([*COST, "--save-s=nan"], "--save-s"),
        ([*COST, "--schedule=1f1c"], "did you mean"),
        ([*COST[:3], ROOT / "examples/cluster.toml", *COST[4:]], "[price]"),
        ([*AUTOSCALE[:-1], "--load=0"], "no request arrives"),
        ([*SLURM, "--name=a\n#SBATCH --nodes=9"], "--name"),
        ([*SLURM, "--set=train.epoch=1"], "epochs"),
        ([*SLURM, "--processes=64"], "add -n 64"),
        ([*SLURM, "--processes=2", "--nodes=3"], "--nodes"),
        ([*SLURM, "--image=millrace:1"], "kubernetes only"),
        (with_run_dir(SLURM, "a\r\nb"), "line break"),
        ([*KUBERNETES, "--processes=2", "--nodes=3"], "--nodes"),
        (KUBERNETES[:-1], "--volume-claim"),
        (with_run_dir(KUBERNETES, os.fsdecode(b"\xff")), "UTF-8"),
    ],
)
def test_bad_input_is_rejected(arguments, message):
    assert message in millrace(*arguments, status=2)
