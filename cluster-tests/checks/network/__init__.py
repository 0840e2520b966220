"""Checks on slow, distant and cut links, in network namespaces."""
