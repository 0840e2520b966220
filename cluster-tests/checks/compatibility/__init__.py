"""Checks against older releases: upgrades, and the interfaces of the clients."""
