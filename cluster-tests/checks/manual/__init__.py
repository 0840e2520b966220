"""Builds the manual, and runs its commands as they are written."""
