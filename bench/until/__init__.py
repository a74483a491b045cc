"""The parts of time_to_accuracy.py. Only `tasks` and `ddp` import PyTorch."""
