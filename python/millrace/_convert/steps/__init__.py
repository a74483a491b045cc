"""Converts one step of a model with its loss, for ``Trainer`` and ``convert``.

A step goes through the same ``driver`` as a call of ``calls``. It differs because no Python runs around its
graphs, and because they are stored:

- The graphs hold constants by value and raise their own errors. The model may assign only caches, where a
  call hands its assignments back to Python.
- The samples are in dimension 0, and the loss is the only output with a gradient. So the graphs are built at
  once, and compared with the module itself. A call learns from the script which outputs get a gradient. By
  then the module may have changed, so the trace is compared with the module, and the graphs with the trace.
- Evaluation and prediction are cut into the layers of training, and share its weights.
"""
