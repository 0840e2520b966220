"""Checks of MQTT, and a client that shows each packet."""
