"""The ``millrace`` command: replaces this process with the native program."""

import os
import sys

from . import _installation


def main() -> None:
    os.execve(_installation.PROGRAM, ["millrace", *sys.argv[1:]], _installation.program_environment())


if __name__ == "__main__":
    main()
