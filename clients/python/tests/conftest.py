"""A real server for each test. `SKALD_BIN` is its binary."""

import os
import socket
import subprocess
import time

import pytest
import requests

import skald
from skald._connection import Entry


class Server:
    def __init__(self, binary, folder):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            listen = f"127.0.0.1:{free.getsockname()[1]}"
        self.address = f"http://{listen}"
        self._command = [binary, "serve", "--listen", listen, "--data", folder / "data"]

    def start(self, *flags):
        self._process = subprocess.Popen([*self._command, *flags], env={})
        while self._process.poll() is None:
            try:
                return requests.get(f"{self.address}/ready", timeout=60).raise_for_status()
            except OSError:
                time.sleep(0.05)
        pytest.fail("the server did not start")

    def kill(self):
        self._process.kill()
        self._process.wait()

    def push(self, lines, **labels):
        start = time.time_ns() - 60 * 10**9
        entries = [Entry(start + index, line, {}) for index, line in enumerate(lines)]
        assert skald.Connection(self.address).push({"app": "test", **labels}, entries) is None


@pytest.fixture
def server(tmp_path, monkeypatch):
    server = Server(os.environ["SKALD_BIN"], tmp_path)
    monkeypatch.setenv("SKALD_ADDR", server.address)
    server.start()
    yield server
    server.kill()
