"""Checks MQTT on real nodes with four workers: real clients, users, failovers and full queues.

    scripts/check mqtt --wheel FILE [--binary target/release/broky] [PART ...]

Each part has its own nodes. The parts broadcast-1 and broadcast-3 move 20 GB each, and run only when they are named.
The check needs mosquitto and its clients, MQTT.js, paho-mqtt and PyJWT.
"""

from __future__ import annotations

from functools import partial

from checks.mqtt import broadcast, cluster, fleet, limits
from checks.nodes import Processes
from checks.script import (
    choose,
    import_from,
    in_turn,
    need_package,
    need_tool,
    need_wheel,
    new_parser,
    side_by_side,
    unpack_wheel,
)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--wheel", type=need_wheel, required=True, help="the Python package")
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    options = parser.parse_args()
    need_tool("mosquitto_pub", "mosquitto-clients")
    need_tool("mosquitto_passwd", "mosquitto")
    need_tool("mqtt", "node-mqtt")
    need_package("paho-mqtt", "paho")
    need_package("pyjwt", "jwt")
    with Processes() as owner:
        unpack_wheel(options.wheel, owner.folder)
        import_from(owner.folder, "broky")
        # These modules import the wheel and the packages.
        from checks.mqtt import clients, devices, users

        usual = clients.PARTS | users.PARTS | devices.PARTS | cluster.PARTS | limits.PARTS
        usual |= fleet.PARTS | broadcast.PARTS
        parts = usual | broadcast.LONG_PARTS
        chosen = choose({name: partial(part, options.binary) for name, part in parts.items()}, options.parts or list(usual))
        # Nodes close their sockets when a failover takes 5 s, so the other parts must not slow it down.
        alone = [name for name in chosen if name == "failover" or name.startswith("broadcast")]
        in_turn({name: chosen.pop(name) for name in alone})
        side_by_side(chosen)
