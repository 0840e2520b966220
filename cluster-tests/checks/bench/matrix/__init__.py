"""The benchmark of each work through each interface, beside the best peer."""
