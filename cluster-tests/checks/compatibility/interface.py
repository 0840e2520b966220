"""Compares the public interfaces of the clients with those of the last release.

    scripts/check interface [rust] [python] [typescript] [go]

A part fails for a change that can stop a program of that release, whatever the new version number allows. Then it plants such
changes in a copy of the source, and fails unless it finds each of them. `.ci/run interface` installs the tools.

The module interface_PART.py says what a part compares. Its INTENDED lists the breaks that the changelog names.
"""

from __future__ import annotations

import argparse
import importlib
import sys
from functools import partial

from checks.script import RELEASES, need_package, released_source, run_part

PARTS = ("python", "typescript", "go", "rust")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="only these parts")
    parts = parser.parse_args().parts or PARTS
    if unknown := set(parts).difference(PARTS):
        parser.error(f"no such part: {', '.join(unknown)}")
    if "python" in parts:
        need_package("griffe", "griffe")
    release = released_source(RELEASES[-1])
    # A part's module is loaded only when it runs, because the one for Python imports griffe.
    passed = [run_part(part, partial(importlib.import_module(f"checks.compatibility.interface_{part}").check, release)) for part in parts]
    sys.exit(0 if all(passed) else 1)
