"""A real run's report page in headless Chromium."""

import html
import json
import os
import re
import shutil
import subprocess
from pathlib import Path

HOSTILE = "</script></td><img id=injected src=x onerror=\"console.error('ran')\">&amp;{{data}}" + "W" * 200

# Appended to a copy of the page: writes what the browser made of it into the document.
PROBE = """<script>
addEventListener("load", () => {
  const all = (selector) => [...document.querySelectorAll(selector)];
  const isCutOff = (table) => table.parentElement.scrollWidth > table.parentElement.clientWidth;
  const isPainted = (canvas) =>
    canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height).data.some((byte) => byte > 0);
  const found = {
    width: innerWidth,
    scrolls: document.documentElement.scrollWidth > innerWidth,
    cut_off: Object.fromEntries(all("table[class]:not(.u-legend)").map((t) => [t.className, isCutOff(t)])),
    painted: all("canvas").map(isPainted),
    injected: all("#injected").length,
    title: document.querySelector("h1").textContent,
    failures: all(".failures tbody tr").map((row) => [...row.cells].map((cell) => cell.textContent)),
    items: all("li").map((item) => item.textContent),
    warnings: all(".warning").map((item) => item.textContent),
  };
  document.body.append(Object.assign(document.createElement("output"), {textContent: JSON.stringify(found)}));
  console.log("probe done");
});
</script>"""


def open_page(page):
    """Returns the probe's findings and the console's messages."""
    browser = shutil.which("chromium")
    assert browser, "this test needs Chromium: apt-get install chromium"
    copy = Path("probed.html").resolve()
    copy.write_text(page.read_text() + PROBE)
    home = str(Path("browser").resolve())
    result = subprocess.run(
        [
            browser,
            "--headless",
            "--no-sandbox",  # Chromium's sandbox works neither as root nor in most containers.
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--host-resolver-rules=MAP * ~NOTFOUND",
            f"--user-data-dir={home}",
            "--window-size=1280,1000",
            "--enable-logging=stderr",
            "--dump-dom",
            copy.as_uri(),
        ],
        env={
            "PATH": os.environ["PATH"],
            "HOME": home,
            "DBUS_SESSION_BUS_ADDRESS": "disabled:",
            "DBUS_SYSTEM_BUS_ADDRESS": "disabled:",
        },
        capture_output=True,
        text=True,
        timeout=240,
    )
    found = re.search("<output>(.*)</output>", result.stdout)
    assert found, result.stderr
    return json.loads(html.unescape(found[1])), re.findall(r':CONSOLE\S*\] "(.*)", source', result.stderr)


def test_the_page_has_no_errors_keeps_names_as_text_and_fits_1280_pixels(millrace):
    millrace("train", "run.toml", "--run-dir=run")

    # Names that built-in models and the launcher do not produce, and a step that diverged.
    config = Path("run/config.toml")
    config.write_text(re.sub("^name = .*", lambda _: f"name = {json.dumps(HOSTILE)}", config.read_text()))
    plan = Path("run/plan.json")
    layer = json.loads(plan.read_text())["stages"][0]["layers"][0]
    plan.write_text(plan.read_text().replace(json.dumps(layer), json.dumps(HOSTILE)))
    metrics = Path("run/metrics.jsonl")
    lines = [json.loads(line) for line in metrics.read_text().splitlines()]
    next(line for line in lines if line.get("step") == 60).update(loss=None, skipped=True)
    lines[50:50] = [
        {
            "event": "recovery",
            "method": "restart",
            "cause": HOSTILE,
            "step": 40,
            "steps_lost": 7,
            "workers": 4,
        },
        {"event": "note", "text": HOSTILE},
    ]
    metrics.write_text("".join(json.dumps(line) + "\n" for line in lines))
    millrace("report", "run")

    found, console = open_page(Path("run/report.html"))
    assert console == ["probe done"]
    assert found["width"] == 1280
    assert not found["scrolls"]
    assert found["cut_off"] == {"failures": False, "stages": False}
    assert found["painted"] == [True] * 3, "loss, accuracy and timeline"
    assert found["injected"] == 0
    assert found["title"] == HOSTILE
    assert found["failures"] == [["1", HOSTILE, "restart", "40", "7", "4"]]
    assert sum(item.startswith(HOSTILE) for item in found["items"]) == 2, "the note and the layer"
    assert "first in step 60" in found["warnings"][0]
