"""Drive headless Chromium over a pipe with the DevTools protocol."""

import json
import os
import select
import shutil
import subprocess
import time
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import IO, Any

import pytest

BROWSER_TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.05
KEY_CODES = {"Tab": 9, "Enter": 13, "Escape": 27, "ArrowUp": 38, "ArrowDown": 40}
READ_BYTES = 2**20


class Page:
    """The browser's single tab."""

    def __init__(self, directory: Path, command_pipe: IO[bytes], event_pipe: IO[bytes]) -> None:
        self.directory = directory
        """The download directory."""
        self._command_pipe, self._event_pipe = command_pipe, event_pipe
        self._buffer = bytearray()
        self._request_ids = count(1)
        self._session: dict[str, str] = {}
        self.problems: list[str] = []
        """Uncaught script errors and Content Security Policy violations."""
        self.prompts: list[str] = []
        """The type of each prompt that the browser itself has opened, such as "beforeunload"."""
        self.may_leave = True
        """The answer to a prompt about leaving the page."""
        targets = self.call("Target.getTargets")["targetInfos"]
        page = next(one["targetId"] for one in targets if one["type"] == "page")
        attached = self.call("Target.attachToTarget", targetId=page, flatten=True)
        self._session = {"sessionId": attached["sessionId"]}
        for domain in ("Page", "Runtime", "Log", "DOM", "Network"):
            self.call(f"{domain}.enable")

    def call(self, method: str, **params: Any) -> Any:
        """Call a DevTools method and return its result."""
        number = self._send(method, **params)
        while (response := self._read_message()).get("id") != number:
            match response.get("method"):
                case "Runtime.exceptionThrown":
                    self.problems.append(json.dumps(response["params"]))
                case "Page.javascriptDialogOpening":
                    self.prompts.append(response["params"]["type"])
                    # The page is frozen until then. The loop skips the response.
                    self._send("Page.handleJavaScriptDialog", accept=self.may_leave)
                case "Log.entryAdded" if response["params"]["entry"]["source"] == "security":
                    self.problems.append(json.dumps(response["params"]))
        assert "error" not in response, f"{method}: {response['error']}"
        return response["result"]

    def _send(self, method: str, **params: Any) -> int:
        number = next(self._request_ids)
        message = {"id": number, "method": method, "params": params, **self._session}
        self._command_pipe.write(json.dumps(message).encode() + b"\0")
        self._command_pipe.flush()
        return number

    def _read_message(self) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            assert select.select([self._event_pipe], [], [], BROWSER_TIMEOUT_S)[0], (
                "the browser is silent"
            )
            part = os.read(self._event_pipe.fileno(), READ_BYTES)
            assert part, "the browser has ended"
            self._buffer += part
        text, _, self._buffer = self._buffer.partition(b"\0")
        message: dict[str, Any] = json.loads(text)
        return message

    def open(self, url: str) -> None:
        """Navigate to `url` without waiting for the page to load."""
        self.call("Page.navigate", url=url)

    def reload(self) -> None:
        """Load the page again, and wait until the old one is gone."""
        self.evaluate("window.isOld = true")
        self.call("Page.reload")
        self.wait_until("!window.isOld")

    def evaluate(self, script: str) -> Any:
        """Evaluate a JavaScript expression in the page and return its value."""
        found = self.call("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in found, found["exceptionDetails"]
        return found["result"].get("value")

    def wait_until(self, script: str) -> None:
        """Wait until a JavaScript expression is truthy, treating exceptions as false."""
        holds = f"(() => {{ try {{ return Boolean({script}) }} catch {{ return false }} }})()"
        deadline = time.monotonic() + BROWSER_TIMEOUT_S
        while not self.evaluate(holds):
            if time.monotonic() > deadline:
                shown = self.evaluate("document.body.innerText")
                raise AssertionError(f"not true: {script}\n{self.problems}\n{shown}")
            time.sleep(POLL_INTERVAL_S)

    def wait_for_text(self, text: str) -> None:
        """Wait until `text` is visible on the page."""
        self.wait_until(f"document.body.innerText.includes({json.dumps(text)})")

    def press(self, *keys: str) -> None:
        """Press and release each key, such as `Tab` or `a`."""
        for key in keys:
            fields = {"key": key, "windowsVirtualKeyCode": KEY_CODES.get(key, 0)}
            text = "\r" if key == "Enter" else key if len(key) == 1 else ""
            self.call("Input.dispatchKeyEvent", type="keyDown", text=text, **fields)
            self.call("Input.dispatchKeyEvent", type="keyUp", **fields)

    def type_text(self, text: str) -> None:
        """Type `text` into the focused field."""
        self.call("Input.insertText", text=text)

    def click(self, text: str) -> None:
        """Click the button or link labeled `text`, within the open dialog if there is one."""
        self.evaluate(f"{self._wait_for_control(text)}.click()")

    def click_with_mouse(self, text: str) -> None:
        """Like `click`, but hit whatever covers the middle of the button or link."""
        control = self._wait_for_control(text)
        self.evaluate(f"{control}.scrollIntoView({{ block: 'nearest' }})")
        box = self.evaluate(f"{control}.getBoundingClientRect().toJSON()")
        x, y = box["x"] + box["width"] / 2, box["y"] + box["height"] / 2
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def _wait_for_control(self, text: str) -> str:
        """Wait for the button or link labeled `text`, and return an expression for it."""
        found = (
            "[...(document.querySelector('dialog') ?? document).querySelectorAll('button, a')]"
            f".find(one => one.checkVisibility() && one.innerText.trim() === {json.dumps(text)})"
        )
        self.wait_until(found)
        return found

    def fill(self, name: str, value: str) -> None:
        """Set the value of a field in the open dialog."""
        self.evaluate(f"document.querySelector('dialog [name={name}]').value = {json.dumps(value)}")

    def check_box(self, value: str) -> None:
        """Click a checkbox in the open dialog."""
        box = f"document.querySelector('dialog [value={value}]')"
        self.wait_until(box)
        self.evaluate(f"{box}.click()")

    def choose_file(self, path: Path) -> None:
        """Select `path` in the file input of the open dialog."""
        root = self.call("DOM.getDocument")["root"]["nodeId"]
        field = self.call("DOM.querySelector", nodeId=root, selector="dialog input[type=file]")
        self.call("DOM.setFileInputFiles", files=[str(path)], nodeId=field["nodeId"])

    def set_viewport(self, width: int, height: int, *, dark: bool = False) -> None:
        """Set the viewport size in pixels and the preferred color scheme."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.call("Emulation.setDeviceMetricsOverride", **size)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

    @contextmanager
    def slow_link(self, *, latency_ms: int = 0, upload_bytes_per_s: int = -1) -> Iterator[None]:
        """Emulate a slow network during the block. A rate of -1 means no limit."""
        emulate = partial(
            self.call, "Network.emulateNetworkConditions", offline=False, downloadThroughput=-1
        )
        emulate(latency=latency_ms, uploadThroughput=upload_bytes_per_s)
        try:
            yield
        finally:
            emulate(latency=0, uploadThroughput=-1)

    @contextmanager
    def blocked_urls(self, pattern: str) -> Iterator[None]:
        """Fail the requests that match the wildcard `pattern` during the block."""
        self.call("Network.setBlockedURLs", urls=[pattern])
        try:
            yield
        finally:
            self.call("Network.setBlockedURLs", urls=[])

    def save_screenshot(self, path: Path) -> None:
        """Save a PNG screenshot to `path`."""
        path.write_bytes(b64decode(self.call("Page.captureScreenshot")["data"]))


@contextmanager
def open_browser(directory: Path) -> Iterator[Page]:
    """Run Chromium with its profile and downloads in `directory`.

    Skip the test if Chromium is not installed.
    """
    if (program := shutil.which("chromium")) is None:
        pytest.skip("chromium is not installed")
    command = [
        program, "--headless", "--no-sandbox", "--disable-gpu", "--remote-debugging-pipe",
        "--no-first-run", "--disable-background-networking", "--disable-component-update",
        "--disable-sync", "--disable-quic", "--hide-scrollbars",
        f"--user-data-dir={directory / 'profile'}", "about:blank",
    ]  # fmt: skip
    child_read_fd, command_pipe = os.pipe()
    event_pipe, child_write_fd = os.pipe()
    # Chromium reads from descriptor 3 and writes to 4.
    shell = ["bash", "-c", f'exec "$@" 3<&{child_read_fd} 4>&{child_write_fd}', "bash", *command]
    with (
        (directory / "browser.log").open("wb") as log,
        open(command_pipe, "wb") as writing,
        open(event_pipe, "rb") as reading,
    ):
        process = subprocess.Popen(
            shell, stdout=log, stderr=log, pass_fds=(child_read_fd, child_write_fd)
        )
        os.close(child_read_fd)
        os.close(child_write_fd)
        try:
            page = Page(directory, writing, reading)
            page.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(directory))
            yield page
        finally:
            process.kill()
            process.wait()
