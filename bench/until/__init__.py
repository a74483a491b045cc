"""The parts of time_to_accuracy.py. Only `tasks`, `learners` and `pipeline` import PyTorch."""
