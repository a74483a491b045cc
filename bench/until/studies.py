"""What is compared. No setting was chosen from a timed run of Millrace."""

from dataclasses import replace

from .design import Curve, Side, Study, System, Testbed

DISTILGPT2 = "distilbert/distilgpt2"
POWERSGD_RANK = 4
DENSE_STEPS = 2  # before PowerSGD compresses; PyTorch's hook allows no fewer
ROUND_STEPS = 10  # between two exchanges of DiLoCo
PLAIN = "plain"  # the curve of exact updates

_VGG_CLASSIFIER = 31  # the index of its first layer
_VGG_CUTS = {4: (5, 12, 21), 8: (5, 10, 14, 17, 21, 24, _VGG_CLASSIFIER)}
_GPT2_CUTS = {4: (2, 4, 5), 8: (0, 1, 2, 3, 4, 5, 6)}


def _one_process(plain: Curve, batches: tuple[int, ...], steps: int) -> Side:
    return Side(System.ONE_PROCESS, "", plain, batches, untimed_steps=0, timed_steps=steps)


def _vgg16_testbed(hosts: int) -> Testbed:
    plain = Curve(PLAIN, 0.0025, checks_quality=True)
    medium, large = (64, 128, 256), (128, 256, 512)

    def replicated(method: str, *settings: str) -> Side:
        return Side(System.TRAINER, method, plain, large, ("parallel.plan=data-parallel", *settings))

    blocking, asa, fp16 = "parallel.bucket_bytes=0", "parallel.collective=asa", "parallel.codec=fp16"
    # As in the paper, all hosts but one replicate the convolutions, and a batch goes to one replica whole.
    pipedream = Side(
        System.TRAINER,
        "PipeDream",
        Curve(f"PipeDream {hosts - 1}-1", 0.005 / hosts),
        (16, 32),
        ("parallel.schedule=pipedream",),
        cuts=(_VGG_CLASSIFIER,),
        has_flush=False,
        untimed_steps=2 * (hosts - 1),
        timed_steps=6 * (hosts - 1),
    )
    powersgd = Side(
        System.AS_DDP,
        "PowerSGD",
        Curve("PowerSGD", 0.0025, checks_quality=True),
        medium[:2],
        ("parallel.rule=powersgd", f"rule.rank={POWERSGD_RANK}", f"rule.warmup={DENSE_STEPS}"),
    )
    diloco = Side(
        System.AS_DDP,
        "DiLoCo",
        Curve("DiLoCo", 0.0025, ("rule.outer_lr=0.4", "rule.outer_lr=1.0"), checks_quality=True),
        medium[:2],
        ("parallel.rule=diloco", f"rule.tau={ROUND_STEPS}"),
        timed_steps=ROUND_STEPS,
    )
    sides = (
        _one_process(plain, (16, 32, 64, 128), steps=6),
        Side(System.DDP, "fp16 hook", plain, large, hook="fp16"),
        Side(System.DDP, "PowerSGD hook", Curve("PowerSGD hook", 0.0025), medium, hook="powersgd"),
        Side(System.PIPELINING, "", plain, medium, cuts=_VGG_CUTS[hosts]),
        Side(System.ACROSS_HOSTS, "no layout", plain, medium),
        Side(System.ACROSS_HOSTS, "replicas with fp16", plain, large, (f"parallel.replicas={hosts}", fp16)),
        powersgd,
        *([diloco] if hosts == 4 else []),
        pipedream,
        replicated(
            "overlapped bsp with fp16", "parallel.bucket_bytes=1048576", "parallel.collective=ring", fp16
        ),
        replicated("blocking all-reduce", blocking, "parallel.collective=native", "parallel.encrypt=false"),
        replicated("ASA", blocking, asa),
        replicated("ASA with fp16", blocking, asa, fp16),
    )
    return Testbed(hosts, 100, sides)


def _distilgpt2_testbeds() -> tuple[Testbed, ...]:
    plain, delayed, compressed = (Curve(name, 2e-4, checks_quality=True) for name in (PLAIN, "2BW", "AccEPT"))
    alone = _one_process(plain, (4, 8, 16), steps=1)

    def pipeline(hosts: int, system: System, method: str, curve: Curve, *settings: str) -> Side:
        batches = (8, 16, 32) if curve == plain else (8, 16)
        return Side(system, method, curve, batches, settings, cuts=_GPT2_CUTS[hosts], timed_steps=1)

    def fast_link(hosts: int) -> Testbed:
        two_bw = pipeline(hosts, System.ACROSS_HOSTS, "2BW", delayed, "parallel.schedule=pipedream-2bw")
        two_bw = replace(two_bw, has_flush=False, timed_steps=2)
        sides = (
            alone,
            pipeline(hosts, System.PIPELINING, "", plain),
            pipeline(hosts, System.ACROSS_HOSTS, "GPipe", plain, "parallel.schedule=gpipe"),
            two_bw,
            replace(two_bw, system=System.TRAINER, method="PipeDream-2BW"),
        )
        return Testbed(hosts, 1000, sides)

    schedule = "parallel.schedule=gpipe"  # which overlaps more of a slow link's time than 1F1B
    slow_link = (
        alone,
        pipeline(4, System.PIPELINING, "", plain),
        pipeline(4, System.ACROSS_HOSTS, "GPipe", plain, schedule),
        pipeline(4, System.ACROSS_HOSTS, "AccEPT", compressed, schedule, "parallel.boundary_codec=accept"),
    )
    return fast_link(4), fast_link(8), Testbed(4, 10, slow_link)


_VGG16 = Study(
    task="vgg16",
    model="narrow VGG-16",
    metric="accuracy",
    target=0.75,
    testbeds=(_vgg16_testbed(4), _vgg16_testbed(8)),
    max_samples=76_800,
    eval_samples=2560,  # whole rounds of DiLoCo
    untested_samples=5120,
    quality_batch=64,
    quality_steps=400,
)
_DISTILGPT2 = Study(
    task="distilgpt2",
    model="distilgpt2",
    metric="loss",
    target=3.8,
    testbeds=_distilgpt2_testbeds(),
    max_samples=640,
    eval_samples=32,
    untested_samples=96,
    quality_batch=8,
    quality_steps=16,
    pretrained=DISTILGPT2,
)
STUDIES = {study.task: study for study in (_VGG16, _DISTILGPT2)}
