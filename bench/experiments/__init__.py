"""One module per row of bench/papers. Each defines EXPERIMENT, and the module's name selects the row.

accept.py is a short example, and harness/context.py lists what an experiment can call. Import PyTorch
only in a function given to `Context.call`: the harness forks, and it imports every module here.
"""
