"""Starts and finds the other processes of a job."""
