"""Stores a message that exceeds `--message-max` in *parts*. Its queue gets only a *reference*.

The parts are named jobs in one further queue, scheduled for the far future. So they last as long as tasks do: no other data
evicts them, and backups have them. The consumer deletes them when it acknowledges the message.

A sender or a worker can die in between, and an operator can delete the reference. So each message also has a *reminder* in that
queue, which is due every few minutes. Consumers and senders take the due reminders, and delete the parts without a reference.
They do so only at the second look, because a restore brings the queues back one by one.

Waiting jobs have these formats, so later versions must read them.
"""

from __future__ import annotations

import contextlib
import json
import uuid
import zlib
from typing import NamedTuple

from kombu.exceptions import ChannelError

import broky

from ._errors import if_group_exists

MESSAGE_BYTES_MAX = 128 << 20
PART_BYTES_MAX = 512 << 10
ENVELOPE_BYTES = 1024
"""The room for the key and the headers of a job."""
KEEP_SECONDS = 49 * 86_400
REMINDER_SECONDS = 300
REMINDER = "reminder"
MARK = b'{"__type__":"a large message, which needs a worker with broky 0.6 or later","__value__":0}\n'
"""The beginning of a reference. Stored jobs have it, so it must not change."""


class MissingPartError(Exception):
    """The message was acknowledged before, or its parts are lost or not restored yet."""


class Reference(NamedTuple):
    id: str
    parts: int
    is_shared: bool
    """Whether several queues may have the reference. Only the reminder deletes the parts then."""

    @classmethod
    def decode(cls, payload: bytes) -> Reference:
        try:
            name, parts, is_shared = json.loads(payload[len(MARK) :])
            return cls(uuid.UUID(str(name)).hex, int(parts), bool(is_shared))
        except (TypeError, OverflowError) as error:
            raise ValueError(f"the payload is no message of kombu: {error!r}") from error

    def encode(self) -> bytes:
        return MARK + json.dumps(self).encode()


class Parts:
    def __init__(self, client: broky.Client, prefix: str) -> None:
        self._client = client
        self._group = f"{prefix}-parts"
        self.payload_bytes_max = PART_BYTES_MAX
        """A longer payload needs parts."""

    def set_limit(self, message_bytes_max: int) -> None:
        self.payload_bytes_max = max(message_bytes_max - ENVELOPE_BYTES, message_bytes_max // 2)

    def store(
        self, parts_id: str, payload: bytes, groups: list[str], name: str | None, delay: float, *, is_shared: bool
    ) -> Reference:
        """The caller then enqueues the reference into `groups`, with `name` or the reference's id as the name of the job."""
        if len(payload) > MESSAGE_BYTES_MAX:
            raise ChannelError(f"broky: the message has {len(payload)} bytes, and the limit is {MESSAGE_BYTES_MAX >> 20} MiB")
        self._client.create_queue(self._group, self._group, partitions=self._group)
        self.sweep()
        packed = zlib.compress(payload, 1)
        size = min(self.payload_bytes_max, PART_BYTES_MAX)
        starts = range(0, len(packed), size)
        reference = Reference(parts_id, len(starts), is_shared)
        reminder = json.dumps({"reference": reference, "groups": groups, "name": name or reference.id})
        try:
            for index, start in enumerate(starts):
                # On a slow link, the reminder must not become due before the last part. No reminder finds a pushed reference.
                self._remind(reference, reminder, REMINDER_SECONDS + (0 if groups else delay))
                self._client.enqueue(self._group, packed[start : start + size], name=f"{reference.id}/{index}",
                                     key="part", delay=KEEP_SECONDS)
        except broky.EnqueueRejectedError:
            self.discard(reference)
            raise
        return reference

    def load(self, reference: Reference) -> bytes:
        parts = []
        for index in range(reference.parts):
            part = None
            with if_group_exists():
                part = self._client.job(self._group, f"{reference.id}/{index}")
            if part is None:
                raise MissingPartError(f"part {index + 1} of {reference.parts} is missing in the queue {self._group}")
            parts.append(part.message.payload)
        try:
            return zlib.decompress(b"".join(parts))
        except zlib.error as error:
            raise ValueError(f"the parts of the message are damaged: {error}") from error

    def discard(self, reference: Reference) -> None:
        """After a failure, the reminder completes the deletion."""
        with contextlib.suppress(broky.Error):
            self._delete_parts(reference)
            self._client.cancel(self._group, reference.id)

    def sweep(self) -> None:
        """Handles the due reminders."""
        with contextlib.suppress(broky.Error):
            for _ in range(self._client.job_counts(self._group, stale=True).waiting):
                if (job := self._client.take(self._group)) is None:
                    return
                job.keep_alive()
                try:
                    if job.key == REMINDER:
                        self._handle_reminder(job)
                finally:
                    job.postpone(REMINDER_SECONDS if job.key == REMINDER else KEEP_SECONDS)

    def _handle_reminder(self, job: broky.Job) -> None:
        reminder = json.loads(job.payload)
        reference = Reference(*reminder["reference"])
        if any(self._has_reference(group, reminder["name"], reference.encode()) for group in reminder["groups"]):
            if job.attempt > 1:
                self._remind(reference, job.text, REMINDER_SECONDS)
                job.ack()
        elif job.attempt == 1:
            job.nack(REMINDER_SECONDS, error="no queue has this message")
        else:
            self._delete_parts(reference)
            job.ack()

    def _has_reference(self, group: str, name: str, payload: bytes) -> bool:
        with if_group_exists():
            job = self._client.job(group, name)
            if job is not None and job.message.payload == payload:
                return True
            # Another task with the same id may have the name.
            return any(job.message.payload == payload for job in self._client.jobs(group))
        return False

    def _remind(self, reference: Reference, reminder: str, delay: float) -> None:
        self._client.enqueue(self._group, reminder, name=reference.id, key=REMINDER, delay=delay, replace=True)

    def _delete_parts(self, reference: Reference) -> None:
        for index in range(reference.parts):
            self._client.cancel(self._group, f"{reference.id}/{index}")
