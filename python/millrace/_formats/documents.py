"""Types of the JSON that crosses the binding. Each lists only the keys that Python reads or writes.

docs/formats.md describes plans, and docs/keys.md the configuration. The converter defines the manifest.
"""

from typing import TypedDict

Place = tuple[int, int, int, int, str, str, int, str]  # of a process; see millrace/api/script_trainer.h


class PlanStage(TypedDict, total=False):
    layers: list[str]
    ranks: list[int]
    split_parts: int  # only if it is below the plan's


class PlanFile(TypedDict, total=False):
    stages: list[PlanStage]
    schedule: str
    rule: str
    microbatches: int
    recompute: str
    split_parts: int
    layer_splits: list[dict[str, object]]
    workers: int
    threads: int  # only if it is above 1
    streamed_layers: list[str]
    microbatch_sizes: list[int]
    weight_owners: list[int]  # by layer
    sliced_bytes: int
    slice_shares: list[int]  # by rank
    idle_ranks: list[int]
    pending_calls: int
    bucket_bytes: int
    memory: list[dict[str, int]]  # by rank
    notes: list[str]


class ParallelTable(TypedDict, total=False):
    workers: int
    threads: int
    pin_threads: bool
    schedule: str
    microbatches: int
    recompute: str
    codec: str
    timeout_s: float
    encrypt: bool
    max_restarts: int


class TrainTable(TypedDict, total=False):
    batch: int
    drop_last: bool
    epochs: int
    max_steps: int
    eval_every_epochs: int
    seed: int
    clip_norm: float
    device: str
    init_weights: str
    batch_norm: str


class RunConfig(TypedDict, total=False):
    name: str
    parallel: ParallelTable
    rule: dict[str, object]
    train: TrainTable
