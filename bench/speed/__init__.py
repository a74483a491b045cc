"""The parts of the speed benchmarks against_pytorch.py and paired_speed.py."""
