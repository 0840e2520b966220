"""Runs the parts of a check in the network lab."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Collection, Mapping
from functools import partial

from checks.nodes import run_part, side_by_side, unavailable

Part = Callable[[argparse.Namespace], str]


def run(parser: argparse.ArgumentParser, parts: Mapping[str, Part], light: Collection[str] = ()) -> None:
    """Runs the named parts, or all. The `light` ones mostly wait, and run side by side. Each other one has the cores alone."""
    parser.add_argument("parts", nargs="*", metavar="PART")
    args = parser.parse_args()
    for unknown in set(args.parts) - set(parts):
        parser.error(f"there is no part {unknown}; there are {', '.join(parts)}")
    if os.geteuid() != 0:
        unavailable("this check makes network namespaces", "run it as root")
    chosen = {name: partial(parts[name], args) for name in args.parts or parts}

    # An interrupted thread does not remove the folder of its lab. So all labs share a parent.
    tempfile.tempdir = folder = tempfile.mkdtemp(prefix="broky-network-")
    try:
        passed = [side_by_side({name: part for name, part in chosen.items() if name in light})]
        passed += [run_part(name, part) for name, part in chosen.items() if name not in light]
    except (KeyboardInterrupt, SystemExit):
        shutil.rmtree(folder, ignore_errors=True)
        raise
    if not all(passed):
        sys.exit(1)
    shutil.rmtree(folder)
