"""The ``millrace`` command: replaces this process with the native program."""

import os
import sys

from ._system import installation


def main() -> None:
    os.execve(installation.PROGRAM, ["millrace", *sys.argv[1:]], installation.program_environment())


if __name__ == "__main__":
    main()
