"""The load of the matrix in Python, with a module for each client."""
