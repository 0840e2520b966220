"""A whole Channels application, with its settings: a chat room, whispers, and a worker. `LAYER` has its CONFIG as JSON."""

import json
import os
import sys

import django
from django.conf import settings
from django.core.management import execute_from_command_line

settings.configure(
    INSTALLED_APPS=["channels"],
    ASGI_APPLICATION="__main__.application",
    CHANNEL_LAYERS={"default": {"BACKEND": "broky.channels.BrokyChannelLayer", "CONFIG": json.loads(os.environ["LAYER"])}},
)
django.setup()

from asgiref.sync import async_to_sync
from channels.consumer import SyncConsumer
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.routing import ChannelNameRouter, ProtocolTypeRouter


class Chat(AsyncJsonWebsocketConsumer):
    groups = ("room",)

    async def connect(self):
        await self.accept()
        await self.send_json(self.channel_name)

    async def receive_json(self, content):
        event = {"type": "line", "line": content["line"], "from": self.channel_name}
        if "to" in content:
            await self.channel_layer.send(content["to"], event)
        else:
            await self.channel_layer.group_send("room", event)

    async def line(self, event):
        await self.send_json(event["line"])


class Echo(SyncConsumer):
    def line(self, event):
        async_to_sync(self.channel_layer.send)(event["from"], event)


application = ProtocolTypeRouter({"websocket": Chat.as_asgi(), "channel": ChannelNameRouter({"echo": Echo.as_asgi()})})

if __name__ == "__main__":
    execute_from_command_line(sys.argv)
