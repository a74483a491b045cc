"""Intercepts a module's calls, and decides where each runs.

- ``attachment``, ``dispatch``, ``conversions`` and ``timing`` choose an earlier conversion, a new one, or
  Python.
- ``compilation`` keeps ``torch.compile`` for a call that runs wholly in Python.
- ``recomputation`` makes a call that a checkpoint or the script repeats run as it did before.
- ``python_call`` and ``chain`` run a module in Python. The calls of its blocks are collected into pipelines.
"""
