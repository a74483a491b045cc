"""FusionLLM: OP-Fence's placement and AdaTopK, on two hosts with a slow link between them."""

from .harness import Context, Criterion, Experiment, Outcome, Settings, Tables, Training
from .harness.losses import smoothed_losses, steps_to_loss

GPT: Tables = {
    "model": {"name": "gpt", "layers": 4, "heads": 4, "length": 32, "dropout": 0.0},
    "data": {"name": "text", "length": 32},
    "parallel": {"microbatches": 4},
    "train": {
        "epochs": 2,
        "batch": 16,
        "optimizer": "adam",
        "lr": 0.001,
        "eval_every_epochs": 0,
        "checkpoint_every_epochs": 0,
    },
}
SHUFFLED_RANKS = [0, 2, 1, 3]  # every stage boundary lies between the hosts
PAPER_RATIO = 100
LOSS_FACTOR = 1.1  # on the uncompressed run's final loss


def final_loss(run: Training) -> float:
    return float(run.events("eval")[-1]["loss"])


def run(context: Context) -> Outcome:
    link = context.linked("20mbit", workers_per_host=2)
    steps, width = context.size(full=(120, 128), short=(2, 16))

    def train(codec: str, settings: Settings) -> Training:
        common = {"parallel.boundary_codec": codec, "model.width": width, "train.max_steps": steps}
        return link.train(GPT, {**common, **settings})

    dense = train("none", {"parallel.plan": "fusion-llm", "parallel.stages": 4})
    plan = dense.read("plan.json")
    same_stages = {"parallel.plan": context.write("fence.json", {"stages": plan["stages"]})}
    adaptive = train("ada-top-k", same_stages)
    sparse, uniform = (
        train(codec, {**same_stages, "parallel.boundary_ratio": PAPER_RATIO})
        for codec in ("ada-top-k", "top-k")
    )

    layers = [layer for stage in plan["stages"] for layer in stage["layers"]]
    stages = [
        {"layers": layers[i * len(layers) // 4 : (i + 1) * len(layers) // 4], "ranks": [rank]}
        for i, rank in enumerate(SHUFFLED_RANKS)
    ]
    shuffled_plan = context.write("shuffled.json", {"stages": stages})
    shuffled = train("none", {"parallel.plan": shuffled_plan, "train.max_steps": min(steps, 8)})

    # Placement changes only the time of a step, and compression also the number of steps.
    placement = shuffled.step_s / dense.step_s
    target = LOSS_FACTOR * smoothed_losses(dense)[-1]
    dense_s, adaptive_s = (steps_to_loss(each, target) * each.step_s for each in (dense, adaptive))
    return Outcome(
        figure=f"OP-Fence {placement:.2f}x; AdaTopK adds {dense_s / adaptive_s:.2f}x to training loss "
        f"{target:.2f}, and ends at test loss {final_loss(adaptive):.2f} against {final_loss(dense):.2f}. "
        f"At ratio {PAPER_RATIO}: {dense.step_s / sparse.step_s:.2f}x per step, loss "
        f"{final_loss(sparse):.2f} (uniform Top-K {final_loss(uniform):.2f})",
        setting=f"GPT of width {width}, {steps} steps of Adam (beta1 0.9), 2 hosts of 2 stages at 20 Mbit/s",
        gains=[placement * dense_s / adaptive_s],
        condition_met=final_loss(adaptive) <= LOSS_FACTOR * final_loss(dense),
    )


EXPERIMENT = Experiment(
    paper="FusionLLM",
    claim="1.45x to 9.39x as fast as the baselines on 48 GPUs with links of 8 Mbit/s to 10 Gbit/s",
    kind="real",
    criterion=Criterion(
        "speed to a loss over shuffled equal stages", paper=1.45, condition="test loss within 10%"
    ),
    differences="One seed. The stages share cores.",
    chosen_after="ratio 4, not 100; gradients at the forward indices",
    run=run,
)
