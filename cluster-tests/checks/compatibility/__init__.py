"""Checks against releases: upgrades, the refusal of a node that is too old, and the interfaces of the clients."""
