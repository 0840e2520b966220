"""Checks of the files that users install, and of other platforms."""
