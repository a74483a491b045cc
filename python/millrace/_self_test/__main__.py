"""Runs one check. Arguments: its name and a device."""

import sys

from .checks import main

main(*sys.argv[1:])
