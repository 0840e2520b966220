"""Checks of the packages for Python, TypeScript and Go, and of their workers."""
