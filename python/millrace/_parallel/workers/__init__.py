"""Loads and runs a module's programs on its workers. ``base`` states their interface.

- ``threads`` has those of the script's process.
- ``programs`` commands worker processes, for the next two.
- ``processes`` has local ones, which read the weights from ``shared_memory``.
- ``placed`` has those of a model whose weights are on several hosts or devices, or are streamed
  (millrace/_remote). ``device_map`` tells libraries so.

With placed weights, call/input_stream.h sends each worker its own microbatches while earlier ones compute,
and core/weight_buckets.h routes weights and gradients around a ring. Outputs that would cross the links, such
as a key-value cache, are computed only if they are read. Under gradient accumulation or a delay,
call/accumulator.h runs backward passes on a second thread and the exchange on a third, and ``.grad`` is a
``PendingGradient``.
"""
