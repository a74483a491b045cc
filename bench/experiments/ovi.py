"""Ovi: DDP, FSDP and three parameter servers, in time, memory, accuracy and staleness."""

from collections import Counter
from itertools import pairwise

from .harness import Context, Criterion, Experiment, Outcome, Settings, Training
from .harness.accuracy import MOMENTUM, Study
from .harness.data_parallel import gpt

MODES: dict[str, Settings] = {
    "DDP": {"parallel.rule": "bsp"},
    "FSDP": {"parallel.rule": "bsp", "parallel.shard": "zero-3"},
    "synchronous server": {"parallel.rule": "server-sync"},
    "bounded server": {"parallel.rule": "server-bounded", "rule.staleness": 3},
    "asynchronous server": {"parallel.rule": "server-async"},
}


def staleness(run: Training) -> Counter[int]:
    """How often a replica's update came after so many of the others' since it last got weights."""
    steps = [[e for e in rank["events"] if "STEP" in e["action"]] for rank in run.trace["ranks"]]
    pushes = [event["start_s"] for own in steps for event in own]
    return Counter(
        sum(last["end_s"] < push < event["start_s"] for push in pushes)
        for own in steps
        for last, event in pairwise(own)
    )


def state_bytes(run: Training) -> float:
    memory = run.read("plan.json")["memory"][0]
    return float(memory["weight_bytes"] + memory["gradient_bytes"] + memory["optimizer_bytes"])


def run(context: Context) -> Outcome:
    hosts = context.size(full=4, short=2)
    link, tables = context.linked("1gbit", hosts), gpt(context, hosts, steps=6)
    runs = {mode: link.train(tables, settings) for mode, settings in MODES.items()}
    # The whole run, because asynchronous replicas have no common step.
    seconds = {mode: float(each.trace["window_s"]) for mode, each in runs.items()}
    saving = state_bytes(runs["DDP"]) / state_bytes(runs["FSDP"])

    study = Study.of(context)
    servers = {mode.removesuffix(" server"): each for mode, each in MODES.items() if "server" in mode}
    accuracies = study.accuracies(servers)
    # Without a link, because a trace does not say when a delayed push reaches the server.
    local = context.train(study.config, {**study.settings, **servers["asynchronous"], "train.lr": 0.001})
    stale = sorted(staleness(local).elements())
    durations = ", ".join(f"{mode} {each:.2f} s" for mode, each in seconds.items())
    return Outcome(
        figure=f"{durations}; FSDP plans {saving:.1f}x less state; an MLP's accuracy: {accuracies} "
        f"(median staleness {stale[len(stale) // 2]}, at most {stale[-1]})",
        setting=f"a small GPT, {tables['train']['max_steps']} steps of Adam, {hosts} hosts, 1 Gbit/s; "
        f"tuned MLP, momentum {MOMENTUM}, {study.steps} steps",
        gains=[seconds["synchronous server"] / seconds["asynchronous server"]],
        condition_met=saving > 1 and seconds["FSDP"] > seconds["DDP"],
    )


EXPERIMENT = Experiment(
    paper="Ovi",
    claim="on GPU clusters, FSDP needs 4 to 6x less memory than DDP but is slower, and an asynchronous "
    "server takes up to 28% less time than a synchronous one at 4 to 17% lower accuracy",
    kind="real",
    criterion=Criterion(
        "asynchronous over synchronous throughput",
        paper=1 / 0.72,
        condition="FSDP smaller and slower than DDP",
    ),
    differences="The paper's models were not available. All modes are Millrace's.",
    run=run,
    confirmed=False,
)
