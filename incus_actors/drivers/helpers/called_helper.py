"""Becomes a server when somebody has connected to its socket, and ends if nobody does.

Owns nothing. Executed by drivers/qemu/companions.py for programs that would wait for ever for the QEMU of a daemon that was killed; must never
accept the connection itself.
"""

import os
import select
import sys


def main() -> None:
    """Run `<seconds> <descriptor of a socket that listens> <program> <argument>…`."""
    if select.select([int(sys.argv[2])], [], [], float(sys.argv[1]))[0]:
        os.execv(sys.argv[3], sys.argv[3:])  # noqa: S606


if __name__ == "__main__":
    main()
