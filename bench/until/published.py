"""The published results, and the parts of the README and the manual that are generated from them."""

import json
import os
import re
import shutil
from pathlib import Path
from typing import Any

from speed.machine import describe_machine
from speed.processes import RunError
from speed.program import ROOT

from .measure import link_folder
from .studies import STUDIES

RESULTS = "bench/until/results.json"
Link = dict[str, Any]  # the result of `summary`


def summary(link: dict[str, Any]) -> Link:
    candidates = {
        each["name"]: {
            "lr": each["runs"][0]["lr"],
            "median_s": each["median_s"],
            "speedup": each["speedup"],
            "reached_s": [run["reached_s"] for run in each["runs"]],
            "steps": [run["points"][-1]["step"] for run in each["runs"]],
        }
        for each in link["candidates"]
    }
    return {"mbit": link["mbit"], "candidates": candidates}


def read_results(root: Path = ROOT) -> Any:
    return json.loads((root / RESULTS).read_text()) if (root / RESULTS).exists() else {}


def published_links(name: str) -> list[Link]:
    """The fastest link first."""
    if name not in (results := read_results()):
        raise RunError(f"run `bench/time_to_accuracy.py {name} --publish` first")
    return list(results[name]["links"])


def gains(link: Link, ours: str, baseline: str) -> list[float]:
    """The baseline's time over ours for each seed; 0 where either missed the target."""
    pairs = zip(*(link["candidates"][name]["reached_s"] for name in (ours, baseline)), strict=True)
    return [theirs / own if own and theirs else 0.0 for own, theirs in pairs]


def _cell(candidate: dict[str, Any]) -> str:
    if candidate["median_s"] is None:
        return "not reached"
    seconds = [each for each in candidate["reached_s"] if each is not None]
    slowest = "never" if None in candidate["reached_s"] else f"{max(seconds):.1f}"
    speedup = f", {candidate['speedup']:.2f}x" if candidate["speedup"] else ""
    return f"{candidate['median_s']:.1f} s ({min(seconds):.1f} to {slowest}){speedup}"


def _section(name: str, result: dict[str, Any]) -> str:
    study, links = STUDIES[name], result["links"][::-1]
    rows = [["Method", "Learning rate", *(f"{link['mbit']:,} Mbit/s" for link in links)]]
    rows.append(["---"] * len(rows[0]))
    for label, candidate in links[0]["candidates"].items():
        rows.append([label, f"{candidate['lr']:g}", *(_cell(link["candidates"][label]) for link in links)])
    caption = f"{study.title} to a test {study.metric} of {study.target} ([plot](images/until-{name}.svg))"
    return f"{caption}, on {result['machine']}:\n\n" + "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _headline(links: list[Link]) -> str:
    def times(link: Link) -> str:
        medians = {name: link["candidates"][name]["median_s"] for name in ("PipeDream", "PyTorch DDP")}
        parts = (f"{name} takes {s:.1f} s" if s else f"{name} misses it" for name, s in medians.items())
        return f"At {link['mbit']:,} Mbit/s, {' and '.join(parts)}."

    return (
        "![Test accuracy against training time on the slow link](docs/images/until-pipedream.svg)\n\n"
        f"Two processes train a narrow VGG-16 to {STUDIES['pipedream'].target:.0%} on Fashion-MNIST.\n"
        + " ".join(map(times, links[::-1]))
    )


def _fill(page: Path, text: str) -> None:
    pattern = r"(?s)(<!-- generated: until -->\n).*?(<!-- end -->)"
    content, count = re.subn(pattern, lambda found: f"{found[1]}\n{text}\n\n{found[2]}", page.read_text())
    if count != 1:
        raise RunError(f"{page} must have one generated section named `until`")
    page.write_text(content)


def publish(name: str, links: list[dict[str, Any]], work: Path, root: Path = ROOT) -> None:
    machine = describe_machine(len(os.sched_getaffinity(0)))
    results = read_results(root) | {name: {"machine": machine, "links": list(map(summary, links))}}
    (root / RESULTS).write_text(json.dumps(results, indent=1) + "\n")
    if not STUDIES[name].in_manual:
        return
    plot = link_folder(work, name, links[-1]["mbit"]) / "curves.svg"
    shutil.copyfile(plot, root / f"docs/images/until-{name}.svg")
    sections = [
        _section(each, results[each]) for each in STUDIES if each in results and STUDIES[each].in_manual
    ]
    _fill(root / "docs/choosing.md", "\n\n".join(sections))
    if name == "pipedream":
        _fill(root / "README.md", _headline(results[name]["links"]))
