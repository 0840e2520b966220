"""librdkafka's mock cluster, inside this process.

The package confluent-kafka starts the cluster, but cannot control it. So this module calls the package's own copy of
librdkafka (rdkafka_mock.h).
"""

from __future__ import annotations

import ctypes
import re
from pathlib import Path
from typing import Any

from checks.nodes import need_package

need_package("confluent-kafka", "confluent_kafka")
import confluent_kafka

BROKERS = 3
FETCH = 1  # Kafka's number of this API


class Kafka:
    """A mock cluster with the brokers 1 to 3, and a producer. It ends with the process."""

    def __init__(self) -> None:
        loaded = re.search(r"/.*librdkafka\S*", Path("/proc/self/maps").read_text())
        assert loaded, "confluent-kafka has not loaded librdkafka"
        self.library = library = ctypes.CDLL(loaded.group())
        library.rd_kafka_new.restype = library.rd_kafka_mock_cluster_new.restype = ctypes.c_void_p
        library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
        library.rd_kafka_conf_new.restype = ctypes.c_void_p
        settings, no_error_text = ctypes.c_void_p(library.rd_kafka_conf_new()), (None, ctypes.c_size_t(0))
        library.rd_kafka_conf_set(settings, b"log_level", b"2", *no_error_text)
        handle = ctypes.c_void_p(library.rd_kafka_new(0, settings, *no_error_text))
        self.cluster = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(handle, BROKERS))
        self.addresses: str = library.rd_kafka_mock_cluster_bootstraps(self.cluster).decode()
        self.producer = self.new_producer()

    def new_producer(self, **settings: Any) -> Any:
        usual = {"bootstrap.servers": self.addresses, "log_level": 2, "linger.ms": 5, "message.max.bytes": 5_000_000}
        return confluent_kafka.Producer({**usual, **settings})

    def control(self, function: str, *arguments: str | int) -> None:
        """Calls the function `rd_kafka_mock_FUNCTION`."""
        values = (each.encode() if isinstance(each, str) else each for each in arguments)
        code = getattr(self.library, f"rd_kafka_mock_{function}")(self.cluster, *values)
        assert code == 0, f"{function}{arguments}: error {code}"

    def create(self, topic: str, partitions: int) -> None:
        self.control("topic_create", topic, partitions, BROKERS)

    def push(self, topic: str, value: str, partition: int) -> None:
        self.producer.produce(topic, value=value.encode(), key=b"key", partition=partition)
        self.producer.poll(0)

    def flush(self) -> None:
        assert self.producer.flush(20) == 0, "Kafka did not take all records"

    def fill(self, topic: str, values: list[str], partitions: int = 1) -> None:
        """Stores these values in the partitions, in turn. A new producer has no stale metadata."""
        producer = self.new_producer()
        for number, value in enumerate(values):
            producer.produce(topic, value=value.encode(), partition=number % partitions)
        assert producer.flush(20) == 0, "Kafka did not take all records"
