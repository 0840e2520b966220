"""The checks and benchmarks that run real programs. `scripts/check NAME` runs one, and catalog.py names them all.

The subpackages follow subjects. The modules beside this file serve all of them: nodes.py launches the nodes.
"""
