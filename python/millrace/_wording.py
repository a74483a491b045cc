"""Puts the native library's messages, which name flags and TOML keys, in terms of Python's arguments."""

import re
from collections.abc import Callable

_OPTIMIZER_NAMES = {"epsilon": "eps", "beta1": "betas[0]", "beta2": "betas[1]", "groups": "param_groups"}
_OPTIMIZER_NAMES |= {key: key for key in ("lr", "momentum", "weight_decay", "alpha", "nesterov", "centered")}
_TABLE = "(?:parallel|train|rule)"
# A file may be called train.csv, so a dotted key needs a value, an underscore or a known name.
_DOTTED = rf"{_TABLE}\.[\w.\[\]]+(?= =)|{_TABLE}\.[a-z]+_[a-z_]+|train\.(?:device|dtype|batch|kernels)"
_KEY = rf"\[{_TABLE}\] \w+(?= =)|\[{_TABLE}(?:\.\w+)*\]|{_DOTTED}"
_FLAG = r"--(?:resume(?: auto)?|backend(?: gloo| mpi)?|processes(?: N)?|run-dir|hosts|fresh)\b"


def counted(count: int, noun: str) -> str:
    plural = "es" if noun.endswith(("s", "tch")) else "s"
    return f"{count:,} {noun}{'' if count == 1 else plural}"


def byte_count(count: float, is_precise: bool = False) -> str:
    """With ``is_precise``, it has at least three significant digits."""
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= size:
            decimals = 2 if is_precise and count < 10 * size else int(count < 100 * size)
            return f"{count / size:,.{decimals}f} {unit}"
    return f"{count:.0f} B"


def argument_of(key: str) -> str:
    """``parallel.stages`` is ``parallel["stages"]``, and ``train.lr`` is the optimizer's ``lr``."""
    table, *names = key.split(".")
    if not re.fullmatch(_TABLE, table) or not names:
        return key
    if key == "train.optimizer":
        return "optimizer"
    if table == "train" and names[0].partition("[")[0] in _OPTIMIZER_NAMES:
        path = re.sub(r"\w+", lambda name: _OPTIMIZER_NAMES.get(name[0], name[0]), ".".join(names))
        return f"the optimizer's {path}"
    return table + "".join(re.sub(r"^[^[]*", r'["\g<0>"]', name) for name in names)


def for_train(message: str) -> str:
    """Rewords a message for ``millrace.train``, which takes the keys of a TOML file, but no flags."""
    message = _replace(r"-n \d+", lambda flag: f'overrides={{"parallel.workers": {flag[3:]}}}', message)
    return _replace(_FLAG, _argument_of_flag, message.replace("workers (-n)", "workers"))


def for_trainer(message: str) -> str:
    """Rewords a message for ``Trainer`` and ``parallelize``."""
    message = _replace("--fresh", lambda flag: "an empty folder as MILLRACE_CACHE", message)
    return for_train(_replace(_KEY, _argument_of_mention, message))


def _replace(pattern: str, replacement: Callable[[str], str], message: str) -> str:
    """Replaces matches outside paths and backquotes, which hold a command or the user's own text."""
    return re.sub(
        rf"`[^`]*`|(?<![^\s(])({pattern})(?![\w/-])",
        lambda found: replacement(found[1]) if found[1] else found[0],
        message,
    )


def _argument_of_flag(flag: str) -> str:
    name, _, value = flag[2:].replace("-", "_").partition(" ")
    if name == "fresh":
        return "fresh=True"
    return f'{name}="{value}"' if value.islower() else f"{name}={value}"


def _argument_of_mention(text: str) -> str:
    key = text.replace("] ", ".").strip("[]") if text.startswith("[") else text
    return argument_of(key) if "." in key else f"{key}="
