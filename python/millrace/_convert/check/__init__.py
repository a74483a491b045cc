"""The parts of the comparisons with PyTorch, which ``calls.checks`` and ``steps.checks`` make.

The checks hold about one layer. ``layer_runner.py`` runs the graphs a layer at a time, and ``outcome.py``
reduces each large gradient to a linear summary as soon as it exists. ``module/stand_ins.py`` loads a weight
from a file, a GPU or another dtype for one operator only. A stand-in has no values of its own, so the user's
code runs under ``stand_ins.lending``, which fills those that it keeps.

The checks would still cost many steps. So a large model's trace is compared with sketched products
(``module/sketches.py``), and a call's graphs without repeated blocks (``equal_blocks.py``). Either can only
pass a conversion; after a mismatch the full check runs.
"""
