"""Checks MQTT on real nodes with four workers: real clients, users, failovers and full queues.

    scripts/check mqtt --wheel FILE [--binary target/release/broky] [PART ...]

Each part has its own nodes. The parts broadcast-1 and broadcast-3 move 20 GB each, and run only when they are named.
The check needs mosquitto and its clients, MQTT.js, paho-mqtt and PyJWT.
"""

from __future__ import annotations

import sys
import zipfile
from functools import partial
from pathlib import Path

from checks.mqtt import broadcast, cluster, fleet, limits
from checks.nodes import (
    Processes,
    import_from,
    need_package,
    need_tool,
    new_parser,
    run_part,
    side_by_side,
    unavailable,
)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--wheel", type=Path, required=True, help="the Python package")
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    options = parser.parse_args()
    if not options.wheel.is_file():
        unavailable(f"{options.wheel} is missing", "run scripts/build-wheel")
    need_tool("mosquitto_pub", "mosquitto-clients")
    need_tool("mosquitto_passwd", "mosquitto")
    need_tool("mqtt", "node-mqtt")
    need_package("paho-mqtt", "paho")
    need_package("pyjwt", "jwt")
    with Processes() as owner, zipfile.ZipFile(options.wheel) as wheel:
        wheel.extractall(owner.folder)
        import_from(owner.folder, "broky")
        # These modules import the wheel and the packages.
        from checks.mqtt import clients, devices, users

        usual = clients.PARTS | users.PARTS | devices.PARTS | cluster.PARTS | limits.PARTS
        usual |= fleet.PARTS | broadcast.PARTS
        parts = usual | broadcast.LONG_PARTS
        if not parts.keys() >= set(options.parts):
            parser.error(f"the parts are: {', '.join(parts)}")
        chosen = {name: partial(parts[name], options.binary) for name in options.parts or usual}
        # Nodes close their sockets when a failover takes 5 s, so the other parts must not slow it down.
        alone = [name for name in chosen if name == "failover" or name.startswith("broadcast")]
        results = [run_part(name, chosen.pop(name)) for name in alone]
        has_passed = side_by_side(chosen) and all(results)
    sys.exit(0 if has_passed else 1)
