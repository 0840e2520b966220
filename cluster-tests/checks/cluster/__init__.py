"""Checks of the optimized program under load: its promises, its limits and its stops."""
