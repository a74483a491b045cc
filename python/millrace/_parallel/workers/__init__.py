"""Loads and runs a module's programs on its workers. ``base`` states their interface.

- ``threads`` has those of the script's process.
- ``programs`` commands worker processes, for the next two.
- ``processes`` has local ones, which read the weights from ``shared_memory``.
- ``placed`` has those of a model whose weights are on several hosts or devices, or are streamed
  (millrace/_remote). ``device_map`` tells libraries so.
"""
