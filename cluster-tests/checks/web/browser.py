"""Headless browsers, for the checks of the status page and of the HTTP gateway."""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import IO, Any

from checks.nodes import Processes, need_tool, port_of

# A name of another site, which this browser resolves to 127.0.0.1.
FOREIGN = "foreign.example"


def need_firefox() -> str:
    return shutil.which("firefox-esr") or need_tool("firefox", "firefox-esr")


def need_chromium() -> str:
    return shutil.which("chromium") or need_tool("google-chrome", "chromium")


def open_in_firefox(owner: Processes, url: str) -> None:
    """Shows a page of this machine. Firefox sends its own requests to a closed local port."""
    folder = owner.folder / "firefox"
    folder.mkdir()
    port = port_of(owner.free_address())
    settings = {"proxy.type": 1, "proxy.http": "127.0.0.1", "proxy.http_port": port, "proxy.ssl": "127.0.0.1", "proxy.ssl_port": port,
                "proxy.failover_direct": False, "proxy.allow_bypass": False, "dns.forceResolve": "127.0.0.1", "trr.mode": 5,
                "captive-portal-service.enabled": False, "connectivity-service.enabled": False}
    (folder / "user.js").write_text("".join(f'user_pref("network.{k}", {json.dumps(v)});\n' for k, v in settings.items()))
    owner.spawn([need_firefox(), "--headless", "--no-remote", "--profile", folder, url],
                env={**os.environ, "HOME": str(folder)}, stdout=subprocess.DEVNULL)


class Browser:
    """Chromium, driven by its debugging protocol over two pipes: messages of JSON, each ended by a zero byte."""

    def __init__(self, owner: Processes) -> None:
        folder = owner.folder / "browser"
        (its_input, ours), (our_input, its_output) = os.pipe(), os.pipe()
        flags = ["--headless=new", "--no-sandbox", "--disable-gpu", "--remote-debugging-pipe", f"--user-data-dir={folder}"]
        flags += ["--no-proxy-server", f"--host-resolver-rules=MAP {FOREIGN} 127.0.0.1"]
        # The protocol's pipes are descriptors 3 and 4. Unlike sh, bash can name descriptors above 9.
        shell = f'exec "$@" 3<&{its_input} 4>&{its_output}'
        command = ["bash", "-c", shell, "bash", need_chromium(), *flags, "about:blank"]
        owner.spawn(command, pass_fds=(its_input, its_output), stdout=subprocess.DEVNULL)
        os.close(its_input)
        os.close(its_output)
        self.output: IO[bytes] = os.fdopen(ours, "wb")
        self.input: IO[bytes] = os.fdopen(our_input, "rb")
        self.number = 0
        self.session: str | None = None
        self.events: list[dict[str, Any]] = []
        target = next(t for t in self.call("Target.getTargets")["targetInfos"] if t["type"] == "page")
        self.session = self.call("Target.attachToTarget", targetId=target["targetId"], flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")

    def read(self) -> dict[str, Any]:
        message = bytearray()
        while (byte := self.input.read(1)) != b"\0":
            assert byte, "the browser has ended"
            message += byte
        return dict(json.loads(message))

    def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        self.number += 1
        message: dict[str, Any] = {"id": self.number, "method": method, "params": parameters}
        if self.session:
            message["sessionId"] = self.session
        self.output.write(json.dumps(message).encode() + b"\0")
        self.output.flush()
        while (answer := self.read()).get("id") != self.number:
            self.events.append(answer)
        assert "error" not in answer, answer
        return dict(answer["result"])

    def evaluate(self, expression: str) -> Any:
        answer = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in answer, f"{expression}: {answer['result']}"
        return answer["result"].get("value")

    def text(self, selector: str = "body") -> str:
        """The visible text of an element. Empty when there is no such element."""
        return str(self.evaluate(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''"))

    def click(self, selector: str) -> None:
        self.evaluate(f"document.querySelector({json.dumps(selector)}).click()")

    def resize(self, width: int, height: int) -> None:
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def screenshot(self, path: Path, width: int, height: int, scheme: str) -> None:
        self.resize(width, height)
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        time.sleep(0.3)
        self.resize(width, max(height, self.evaluate("document.documentElement.scrollHeight")))
        time.sleep(0.3)
        picture = self.call("Page.captureScreenshot")
        path.write_bytes(base64.b64decode(picture["data"]))

    def problems(self) -> list[str]:
        """Errors in the page's console, and requests to other hosts than this machine."""
        found = []
        for event in self.events:
            parameters = event.get("params", {})
            if event.get("method") == "Runtime.exceptionThrown":
                found.append(json.dumps(parameters["exceptionDetails"])[:500])
            if event.get("method") == "Log.entryAdded" and parameters["entry"]["source"] == "security":
                found.append(parameters["entry"]["text"])
            if event.get("method") == "Network.requestWillBeSent":
                url = parameters["request"]["url"]
                if not url.startswith(("http://127.0.0.1", "https://127.0.0.1", f"http://{FOREIGN}:", "data:", "about:")):
                    found.append(f"a request to {url}")
        return found
