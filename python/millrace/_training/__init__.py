"""The parts of ``millrace.Trainer``; see docs/python.md.

- A `run` holds one of two backends (`backends/backend`). `converted` gives the model to the workers, and
  converts it again when it changes. `attached` calls it in Python as `parallelize` does. The native loop
  drives both, so epochs, callbacks and checkpoints have one implementation.
- `run_state` and `position` put Python's state into checkpoints.
- _training/backends/graphs keeps a conversion per kind of batch. All have the first one's layers and
  parameters, so Session swaps them between segments.
- The state is either with the user or with the workers. _training/state/model_link hands it over around every
  call and callback. A `slot` notices the user's first use of a tensor, and only then do `live_weights` and
  `live_optimizer` get the values. Under a launcher, reading them is collective outside callbacks, so it may
  not depend on what only one process knows.
- After a lost process, `recovery` takes ``fit`` back, and `replay` makes single steps again.
- With the caller's own optimizer, each step is a segment that leaves its mean gradient in place.
- Workers keep float32 masters of trained 16-bit weights, which model/convert/layer_reader rounds in each
  pass.
- Evaluation and prediction are separate models with the same layers and flat buffers (`model_for`).
- Under a launcher, `shards` lets every process read its part of a batch: the user's, or that of `indexed`.
  Otherwise each reads whole batches through `copies`.
- With `processes=N`, the other processes run no user code. They get the graphs and repeat process 0's native
  calls.
- A Session keeps its own copy of the weights in flat buffers, which ZeRO and stale versions need.
- Processes that read shards first sum their loss denominators (train/batches).
- User code runs on the calling thread, which reads batches while the ranks compute. A Python exception never
  passes through C++. The run stops and saves, and then it is raised.
- The calling thread's OpenMP team ends before a long step (``openmp``), because an idle team makes the
  ranks' threads sleep between operators.
"""
