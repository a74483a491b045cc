"""Gives a parallelized model the interface of DistributedDataParallel, under torchrun.

``distributed`` is that interface, ``reduction`` averages gradients, ``broadcasts`` sends parameters and
buffers, and ``unwrapped`` is ``model.module``. ``rule`` runs an exchange rule instead, on ``flat_weights``,
and ``saved_rule`` puts its state into checkpoints.
"""
