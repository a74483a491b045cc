"""The two ways to make a step: on a model that converts whole, or on one that Python calls."""
