"""Runs a model's code on fake tensors, and records its operators, what it reads and what it changes.

Millrace has its own tracer for three reasons:

- Training needs the model's own gradient. ``torch.export`` drops the backward of a custom
  ``autograd.Function``, and its decompositions forget ``no_grad`` regions. Both give a wrong gradient without
  an error. The recorder sits below autograd, and keeps both.
- A pipeline needs one graph, and a reason if there is none. Dynamo ends a graph at Python code that it cannot
  follow, and its result needs the interpreter. Stages run in C++ threads and in processes without the user's
  code. The recorder lets Python run as it is.
- The batch size must stay open, and the converter must know which operators keep samples apart. ``ir.traits``
  is that table.

The price is our own guards and side-effect checks, and the private names in ``_torch``. Fake tensors,
symbolic sizes and gradient formulas are PyTorch's.
"""
