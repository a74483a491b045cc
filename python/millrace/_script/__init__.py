"""Reads what a script has set up: its tables of keys, devices, optimizer and loss scaling."""
