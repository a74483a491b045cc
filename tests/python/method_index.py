"""The entry points that docs/methods.md names for each paper, and the keys that select its main part."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
ROW = r"(?m)^\| \*\*(.+?)\*\*.*\| ([^|]+) \| [^|]+ \|$"
# What follows a semicolon is about a part other than the main one.
ENTRY_POINTS = {
    paper: cell.partition(";")[0] for paper, cell in re.findall(ROW, (ROOT / "docs/methods.md").read_text())
}


def pipeline(train=None, **keys):
    return {"parallel": {"workers": 2, "stages": 2, "microbatches": 2, **keys}, "train": train or {}}


def replicas(train=None, **keys):
    return {"parallel": {"workers": 2, "stages": 1, "replicas": 2, **keys}, "train": train or {}}


def one_worker(**train):
    return {"parallel": {"workers": 1}, "train": train}


def looped(schedule):
    return {"parallel": {"workers": 2, "schedule": schedule, "microbatches": 4}, "train": {}}


NEED_HOSTS = {"PipeDream-2BW"}  # under parallelize
KEYS = {
    "PipeDream": pipeline(schedule="pipedream", microbatches=1),
    "PipeDream-2BW": pipeline(schedule="pipedream-2bw"),
    "2BP": pipeline(schedule="2bp-1f1b-1"),
    "AccEPT": pipeline(boundary_codec="accept"),
    "BitPipe": looped("bitpipe"),
    "Breadth-First": looped("breadth-first"),
    "FlexFlow": {"parallel": {"workers": 2, "plan": "flexflow", "split": "tensor"}, "train": {}},
    "FlexPipe": pipeline(schedule=str(ROOT / "examples/schedules/zb-h1.sched")),
    "FTPipeHD": pipeline(plan="ftpipehd", replan="online", schedule="pipedream", microbatches=1),
    "GPipe": pipeline(schedule="gpipe", recompute="stage", plan="equal-time"),
    "GradientFlow": replicas(rule="gradient-flow"),
    "Pipe-SGD": replicas(rule="pipe-sgd"),
    "PPLL": {"parallel": {"workers": 2, "schedule": "ppll"}, "train": {"local": {"blocks": 2, "classes": 3}}},
    "Slim-DP": replicas(rule="slim"),
    "SpikePipe": pipeline(schedule="spikepipe", microbatches=1),
    "V-TiMePReSt": pipeline(schedule="v-timeprest"),
    "Theano-MPI": replicas(rule="easgd"),
    "BLASX": one_worker(out_of_core={"speeds": [1, 1]}),
    "DASO": replicas(rule="daso"),
    "DFLOP": pipeline(assignment="balanced"),
    "dPRO": replicas(rule="gradient-flow", collective="ring"),  # it applies the proposed messages
    "DSSP": replicas(rule="dssp"),
    "FireCaffe": replicas(collective="tree"),
    "From Promise to Practice": replicas(rule="decentralized"),
    "FusionLLM": pipeline(plan="fusion-llm"),
    "GPU A-SGD": replicas(rule="downpour"),
    "Ovi": replicas(rule="server-async"),
    "PowerAI DDL": replicas(collective="grid"),
    "ProfileDNN": one_worker(kernels="auto"),
    "RNN optimization": one_worker(kernels="auto"),
    "Scaling Studies": replicas(shard="zero-2"),
    "Spark framework": replicas(collective="tree-aggregate"),
    "Adam": one_worker(optimizer="adam"),
    "AdamW": one_worker(optimizer="adamw"),
    "Chimera": looped("chimera"),
    "DeepSeek-V3": looped("dualpipe-v"),
    "DiLoCo": replicas(rule="diloco"),
    "Local SGD": replicas(rule="local-sgd"),
    "Megatron-LM": looped("1f1b-interleaved"),
    "Mixed Precision Training": one_worker(precision="bf16"),
    "Muon": one_worker(optimizer="muon"),
    "PowerSGD": replicas(rule="powersgd"),
    "PyTorch Distributed": replicas(bucket_bytes=1024),
    "TiMePReSt": pipeline(schedule="timeprest"),
    "ZeRO": replicas(shard="zero-3"),
    "Zero Bubble": pipeline(schedule="zb-h1"),
}
