"""A channel layer for Django Channels. It needs the extra `broky[channels]`.

    CHANNEL_LAYERS = {"default": {"BACKEND": "broky.channels.BrokyChannelLayer", "CONFIG": {"hosts": ["n1:7400"]}}}

Each process has one subscription, its *inbox*, and keeps the messages and the groups of its own channels. A *route* is
a retained value which says that a process has members of a group. `group_send` reads the routes, and pushes one message
to each of these inboxes. A normal channel, whose name has no `!`, is a queue.

All inboxes and routes of a prefix have one partition key. So a process gets its messages in the order of their commits,
whatever their group, and a loss of routes is a gap in each inbox.
"""

from ._layer import BrokyChannelLayer

__all__ = ["BrokyChannelLayer"]
