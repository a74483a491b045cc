"""Generates the tables of docs/performance.md from the published results."""

import re
import statistics

from .program import ROOT
from .report import Row, speed_row, table
from .results import Results, WorkloadResults
from .sweep_table import sweep_table

RESULTS = ROOT / "bench/speed/results.json"
SWEEP_RESULTS = ROOT / "bench/speed/sweep.json"
PAGE = ROOT / "docs/performance.md"

POPULAR = {
    "llama": "Llama of SmolLM2-135M's shape, 4 layers, length 256",
    "llama-lora": "the same with 10 layers and LoRA; lengths 40 to 160; first halves unlabelled",
    "bert-classifier": "BERT classifier, 6 x 384; lengths 24 to 96",
    "t5": "T5-small; sources of 24 to 96, targets of 8 to 32",
    "whisper": "Whisper-tiny, 5 s of audio; targets of 8 to 32",
    "vit": "ViT-Tiny/16, 224 x 224",
    "resnet50": "ResNet-50, 160 x 160",
    "efficientnet-b0": "EfficientNet-B0, 160 x 160",
    "mobilenet-v3-large": "MobileNetV3-Large, 160 x 160",
    "convnext-tiny": "ConvNeXt-Tiny, 160 x 160",
}


def page_row(workload: WorkloadResults) -> Row:
    cells = speed_row(workload.comparisons["best"])
    row = {"Pairs": cells["pairs"], "PyTorch, samples/s": cells["PyTorch"], "Speedup": cells["ratio"]}
    return row | {"With `parallelize`": cells["ratio of parallelize"]}


def page_table(results: Results, labels: dict[str, str]) -> str:
    rows, ratios = {}, []
    for name, label in labels.items():
        workload = results.workloads.get(name)
        if workload and "best" in workload.comparisons:
            rows[f"{label} ({workload.definition['batch']})"] = page_row(workload)
            ratios.append(statistics.median(workload.comparisons["best"].ratios("millrace")))
    if not rows:
        return "Not measured."
    title = f"The speedups have a geometric mean of {statistics.geometric_mean(ratios):.2f}."
    return table(title, rows, "Workload (batch)", pad=False)


def generate_page(page: str, results: Results, sweep: Results) -> str:
    tables = {
        "sweep": sweep_table(sweep),
        "popular": page_table(results, POPULAR),
    }
    return re.sub(
        r"(?s)(<!-- generated: (\w+) -->).*?(<!-- end -->)",
        lambda found: f"{found[1]}\n\n{tables[found[2]]}\n\n{found[3]}",
        page,
    )


def publish(results: Results, is_sweep: bool) -> None:
    results.save(SWEEP_RESULTS if is_sweep else RESULTS)
    PAGE.write_text(generate_page(PAGE.read_text(), Results.load(RESULTS), Results.load(SWEEP_RESULTS)))
