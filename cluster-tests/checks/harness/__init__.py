"""Checks that run the Rust tests, the simulator and the fuzz targets in special ways."""
