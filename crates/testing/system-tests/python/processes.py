"""Starts and calls processes on loopback, for the tests in this directory."""

import http.client
import http.server
import itertools
import os
import signal
import socket
import subprocess
import threading
import time
import urllib.error
import urllib.request
from typing import NamedTuple

# Below the ephemeral range, so that no client takes the port of a stopped server.
_PORTS = itertools.count(os.getpid() * 101)
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Response(NamedTuple):
    status: int
    text: str


def free_port():
    while True:
        port = 12000 + next(_PORTS) % 20000
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
                return port
            except OSError:
                continue


def request(url, body=None, timeout=60, headers=None):
    """Sends a GET, or a POST if there is a body. The status is 0 if there is no response."""
    data = None if body is None else body.encode()
    try:
        with _OPENER.open(urllib.request.Request(url, data, headers or {"Content-Type": "text/plain"}), timeout=timeout) as response:
            return Response(response.status, response.read().decode())
    except urllib.error.HTTPError as error:
        return Response(error.code, error.read().decode())
    except (OSError, http.client.HTTPException) as error:
        return Response(0, str(error))


def wait_until(what, condition, seconds=60, period=0.02):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {seconds} s waiting for {what}"
        time.sleep(period)


def serve(handle):
    """Starts an HTTP server and returns its URL. `handle(request, body)` returns a status, headers and a body."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def respond(self):
            status, headers, body = handle(self, self.rfile.read(int(self.headers.get("Content-Length", 0))))
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.socket.listen(128)
    # Clients are killed in the middle of requests.
    server.handle_error = lambda *_: None
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}"


class Process:
    """A process that can be restarted. As a context manager, it is started, and finally killed with its children."""

    def __init__(self, command, log, url=None):
        self.command = [str(part) for part in command]
        self.log = log
        self.url = url
        self.child = None

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop(signal.SIGKILL)

    def start(self):
        with self.log.open("a") as log:
            self.child = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)

    def stop(self, how=signal.SIGTERM):
        if self.child.poll() is None:
            os.killpg(self.child.pid, how)
        self.child.wait()

    def wait_ready(self, path="/ready"):
        def is_ready():
            assert self.child.poll() is None, f"the process exited: {self.log.read_text()[-400:]}"
            return request(self.url + path).status == 200

        wait_until(f"{self.url}{path}", is_ready, 120)
