"""Checks with programs that share no code with broky: gRPC clients and Kafka."""
