"""Runs a converted call, and connects it to autograd.

``invocation`` reads a call's tensors from the module, and writes its effects back. ``variant`` keeps one
program per set of differentiated outputs, ``call`` runs it, and ``nodes`` are its autograd nodes.
``deferred`` and ``placeholders`` stand for results that have not been computed yet. ``statistics`` repeats
the updates of a checkpointed batch norm.
"""
