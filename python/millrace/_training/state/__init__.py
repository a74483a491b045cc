"""The state of a run: weights, optimizer, schedulers and callbacks, and who holds them when."""
