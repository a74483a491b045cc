"""The parts of graph_networks.py."""
