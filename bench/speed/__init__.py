"""The parts of against_pytorch.py and llama_link.py, and the models that other benchmarks train too."""
