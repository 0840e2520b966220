"""Calls the token function of a client, on a thread that ends with the client."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import threading
from collections.abc import Awaitable, Callable

from . import _native, _platform
from ._errors import ForkError, InternalError

AWAIT_SECONDS = 10
NEEDS_LOOP = "a token function that returns an awaitable needs broky.aio, and the event loop of its connect"


class TokenFunction:
    def __init__(self, function: Callable[[], object], loop: asyncio.AbstractEventLoop | None) -> None:
        if loop is None and inspect.iscoroutinefunction(function):
            raise TypeError(NEEDS_LOOP)
        self._function = function
        self._loop = loop
        self._process = os.getpid()

    def serve(self, requests: _native.TokenRequests) -> None:
        if self._loop is not None and self._process != os.getpid():
            self._loop = asyncio._get_running_loop()
        _platform.start_thread(threading.Thread(target=self._answer, args=(requests,), name="broky-tokens", daemon=True))

    def _answer(self, requests: _native.TokenRequests) -> None:
        with contextlib.suppress(ForkError, InternalError):
            while requests.receive().wait_idly():
                # A call that hangs must not prevent the next one.
                call = threading.Thread(target=self._answer_once, args=(requests,), name="broky-token", daemon=True)
                call.start()
                call.join(AWAIT_SECONDS)

    def _answer_once(self, requests: _native.TokenRequests) -> None:
        try:
            requests.answer(self._call(), False)
        except BaseException as error:  # noqa: BLE001 - the client logs it, and names it in its errors
            requests.answer(ascii(error), True)

    def _call(self) -> str:
        token = self._function()
        if inspect.isawaitable(token):
            if self._loop is None or self._loop.is_closed():
                raise TypeError(NEEDS_LOOP)
            token = asyncio.run_coroutine_threadsafe(_bounded(token), self._loop).result(2 * AWAIT_SECONDS)
        if not isinstance(token, str):
            raise TypeError(f"the token must be str, not {type(token).__name__}")
        return token


async def _bounded(token: Awaitable[object]) -> object:
    return await asyncio.wait_for(token, AWAIT_SECONDS)
