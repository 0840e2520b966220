"""Checks of HTTP: the gateway, the status page, browsers and proxies."""
