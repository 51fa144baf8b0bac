"""Drive headless Chromium over a pipe with the DevTools protocol."""

from __future__ import annotations

import json
import os
import select
import shutil
import subprocess
import time
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import IO, Any

import pytest

LIMIT_S = 30.0
POLL_S = 0.05
KEY_CODES = {"Tab": 9, "Enter": 13, "Escape": 27, "ArrowUp": 38, "ArrowDown": 40}
READ_BYTES = 2**20


class Page:
    """The browser's single tab."""

    def __init__(self, folder: Path, orders: IO[bytes], news: IO[bytes]) -> None:
        self.folder = folder
        """The download directory."""
        self._orders, self._news = orders, news
        self._came = bytearray()
        self._numbers = count(1)
        self._session: dict[str, str] = {}
        self.problems: list[str] = []
        """Uncaught script errors and Content Security Policy violations."""
        targets = self.ask("Target.getTargets")["targetInfos"]
        page = next(one["targetId"] for one in targets if one["type"] == "page")
        attached = self.ask("Target.attachToTarget", targetId=page, flatten=True)
        self._session = {"sessionId": attached["sessionId"]}
        for domain in ("Page", "Runtime", "Log", "DOM"):
            self.ask(f"{domain}.enable")

    def ask(self, method: str, **params: Any) -> Any:
        """Call a DevTools method and return its result."""
        number = next(self._numbers)
        message = {"id": number, "method": method, "params": params, **self._session}
        self._orders.write(json.dumps(message).encode() + b"\0")
        self._orders.flush()
        while (answer := self._next()).get("id") != number:
            match answer.get("method"):
                case "Runtime.exceptionThrown":
                    self.problems.append(json.dumps(answer["params"]))
                case "Log.entryAdded" if answer["params"]["entry"]["source"] == "security":
                    self.problems.append(json.dumps(answer["params"]))
        assert "error" not in answer, f"{method}: {answer['error']}"
        return answer["result"]

    def _next(self) -> dict[str, Any]:
        while b"\0" not in self._came:
            assert select.select([self._news], [], [], LIMIT_S)[0], "the browser is silent"
            part = os.read(self._news.fileno(), READ_BYTES)
            assert part, "the browser has ended"
            self._came += part
        text, _, self._came = self._came.partition(b"\0")
        message: dict[str, Any] = json.loads(text)
        return message

    def open(self, url: str) -> None:
        """Navigate to `url` without waiting for the page to load."""
        self.ask("Page.navigate", url=url)

    def run(self, script: str) -> Any:
        """Evaluate a JavaScript expression in the page and return its value."""
        found = self.ask("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in found, found["exceptionDetails"]
        return found["result"].get("value")

    def until(self, script: str) -> None:
        """Wait until a JavaScript expression is truthy, treating exceptions as false."""
        holds = f"(() => {{ try {{ return Boolean({script}) }} catch {{ return false }} }})()"
        deadline = time.monotonic() + LIMIT_S
        while not self.run(holds):
            if time.monotonic() > deadline:
                shown = self.run("document.body.innerText")
                raise AssertionError(f"not true: {script}\n{self.problems}\n{shown}")
            time.sleep(POLL_S)

    def shows(self, text: str) -> None:
        """Wait until `text` is visible on the page."""
        self.until(f"document.body.innerText.includes({json.dumps(text)})")

    def press(self, *keys: str) -> None:
        """Press and release each key, such as `Tab` or `a`."""
        for key in keys:
            fields = {"key": key, "windowsVirtualKeyCode": KEY_CODES.get(key, 0)}
            text = "\r" if key == "Enter" else key if len(key) == 1 else ""
            self.ask("Input.dispatchKeyEvent", type="keyDown", text=text, **fields)
            self.ask("Input.dispatchKeyEvent", type="keyUp", **fields)

    def write(self, text: str) -> None:
        """Type `text` into the focused field."""
        self.ask("Input.insertText", text=text)

    def click(self, text: str) -> None:
        """Click the button or link labeled `text`, within the open dialog if there is one."""
        found = (
            "[...(document.querySelector('dialog') ?? document).querySelectorAll('button, a')]"
            f".find(one => one.checkVisibility() && one.innerText.trim() === {json.dumps(text)})"
        )
        self.until(found)
        self.run(f"{found}.click()")

    def fill(self, name: str, value: str) -> None:
        """Set the value of a field in the open dialog."""
        self.run(f"document.querySelector('dialog [name={name}]').value = {json.dumps(value)}")

    def tick(self, value: str) -> None:
        """Click a checkbox in the open dialog."""
        box = f"document.querySelector('dialog [value={value}]')"
        self.until(box)
        self.run(f"{box}.click()")

    def choose(self, path: Path) -> None:
        """Select `path` in the file input of the open dialog."""
        root = self.ask("DOM.getDocument")["root"]["nodeId"]
        field = self.ask("DOM.querySelector", nodeId=root, selector="dialog input[type=file]")
        self.ask("DOM.setFileInputFiles", files=[str(path)], nodeId=field["nodeId"])

    def look(self, width: int, height: int, *, dark: bool = False) -> None:
        """Set the viewport size in pixels and the preferred color scheme."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.ask("Emulation.setDeviceMetricsOverride", **size)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.ask("Emulation.setEmulatedMedia", features=[scheme])

    def shoot(self, path: Path) -> None:
        """Save a PNG screenshot to `path`."""
        path.write_bytes(b64decode(self.ask("Page.captureScreenshot")["data"]))


@contextmanager
def browser(folder: Path) -> Iterator[Page]:
    """Run Chromium with its profile and downloads in `folder`.

    Skip the test if Chromium is not installed.
    """
    if (program := shutil.which("chromium")) is None:
        pytest.skip("chromium is not installed")
    command = [
        program, "--headless", "--no-sandbox", "--disable-gpu", "--remote-debugging-pipe",
        "--no-first-run", "--disable-background-networking", "--hide-scrollbars",
        f"--user-data-dir={folder / 'profile'}", "about:blank",
    ]  # fmt: skip
    their_orders, orders = os.pipe()
    news, their_news = os.pipe()
    # Chromium reads from descriptor 3 and writes to 4.
    shell = ["bash", "-c", f'exec "$@" 3<&{their_orders} 4>&{their_news}', "bash", *command]
    with (
        (folder / "browser.log").open("wb") as log,
        open(orders, "wb") as writing,
        open(news, "rb") as reading,
    ):
        process = subprocess.Popen(
            shell, stdout=log, stderr=log, pass_fds=(their_orders, their_news)
        )
        os.close(their_orders)
        os.close(their_news)
        try:
            page = Page(folder, writing, reading)
            page.ask("Page.setDownloadBehavior", behavior="allow", downloadPath=str(folder))
            yield page
        finally:
            process.kill()
            process.wait()
