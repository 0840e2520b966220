"""Runs the parts of a check in the network lab."""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
from collections.abc import Callable, Collection, Mapping
from functools import partial

from checks.script import NOT_PASSED, choose, in_turn, side_by_side, unavailable

Part = Callable[[argparse.Namespace], str]


def run(parser: argparse.ArgumentParser, parts: Mapping[str, Part], light: Collection[str] = ()) -> None:
    """Runs the named parts, or all. The `light` ones mostly wait, and run side by side. Each other one has the cores alone."""
    parser.add_argument("parts", nargs="*", metavar="PART")
    args = parser.parse_args()
    chosen = choose({name: partial(part, args) for name, part in parts.items()}, args.parts)
    if os.geteuid() != 0:
        unavailable("this check makes network namespaces", "run it as root")

    # An interrupted thread does not remove the folder of its lab. So all labs share a parent.
    tempfile.tempdir = folder = tempfile.mkdtemp(prefix="broky-network-")
    try:
        side_by_side({name: part for name, part in chosen.items() if name in light})
        in_turn({name: part for name, part in chosen.items() if name not in light})
    except (KeyboardInterrupt, SystemExit):
        shutil.rmtree(folder, ignore_errors=True)
        raise
    if not NOT_PASSED:
        shutil.rmtree(folder)
