"""Analyses that read a graph and change nothing."""
