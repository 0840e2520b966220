"""The rules by which an exchange selects queues."""

from __future__ import annotations

import functools
import re
from typing import NamedTuple

from ._settings import literal

EXCHANGE_TYPES = ("direct", "topic", "fanout")
TOPIC_WILDCARDS = {"*": r"\.[^.]*", "#": r"(?:\.[^.]*)*"}


class Binding(NamedTuple):
    queue: str
    exchange: str
    type: str
    routing_key: str

    def matches(self, routing_key: str) -> bool:
        if self.type == "topic":
            return _topic_expression(self.routing_key).fullmatch(f".{routing_key}") is not None
        return self.type == "fanout" or self.routing_key == routing_key

    def pattern(self) -> str:
        """A pattern of broky for the matching routing keys. For a topic with wildcards, it matches further keys."""
        if self.type == "fanout":
            return "*"
        words = self.routing_key.split(".")
        for index, word in enumerate(words):
            if self.type == "topic" and word in TOPIC_WILDCARDS:
                return literal(".".join(words[:index])) + "*"
        return literal(self.routing_key)


@functools.lru_cache(maxsize=1024)
def _topic_expression(topic: str) -> re.Pattern[str]:
    return re.compile("".join(TOPIC_WILDCARDS.get(word) or re.escape(f".{word}") for word in topic.split(".")))
