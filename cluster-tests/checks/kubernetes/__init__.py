"""Checks of the Helm chart."""
