"""The checks and benchmarks that run real programs. `scripts/check NAME` runs one, and catalog.py names them all.

The subpackages follow subjects. The modules beside this file serve all of them: script.py has flags and parts, nodes.py launches
the nodes, and traffic.py checks that messages arrive once and in order.
"""
