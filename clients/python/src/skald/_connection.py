"""The address of a server, the credentials for it, and the requests to it."""

from __future__ import annotations

import base64
import gzip
import ipaddress
import json
import os
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

import requests

from skald._errors import Unavailable, for_status

CONNECT_TIMEOUT_SECONDS = 5
PUSH_TIMEOUT_SECONDS = 30
PUSH_REPORT = "application/vnd.skald.push-report+json"

T = TypeVar("T")


class Entry(NamedTuple):
    """A log entry. `time` is in Unix nanoseconds."""

    time: int
    line: str
    metadata: dict[str, str]


class Rejection(NamedTuple):
    """The entries of a push that the server will never accept. It has stored the others."""

    entries: int
    reason: str


class Connection:
    """A server and the credentials for it.

    What is not given comes from the variables of the command line: `SKALD_ADDR`, `SKALD_ORG_ID`, `SKALD_USERNAME`,
    `SKALD_PASSWORD`, `SKALD_BEARER_TOKEN`, `SKALD_BEARER_TOKEN_FILE`, `SKALD_CA_CERT_PATH`, `SKALD_CLIENT_CERT_PATH`,
    `SKALD_CLIENT_KEY_PATH` and `SKALD_TLS_SKIP_VERIFY`, or their `LOKI_` equivalents. `timeout` is in seconds.

    Raises `ValueError` if the address is no URL, or if there are both kinds of credentials.
    """

    def __init__(
        self,
        address: str | None = None,
        *,
        tenant: str | None = None,
        username: str | None = None,
        password: str | None = None,
        token: str | None = None,
        timeout: float = 300,
    ) -> None:
        self.address = (address or _variable("ADDR") or "http://127.0.0.1:3100").rstrip("/")
        url = urlsplit(self.address)
        if url.scheme not in ("http", "https") or not url.hostname or url.username:
            raise ValueError("invalid server address: expected a URL without credentials, such as http://127.0.0.1:3100")

        self._tenant = tenant or _variable("ORG_ID")
        self._password = password or _variable("PASSWORD")
        self._username = username
        self._token = token
        self._token_file = ""
        if not username and not token:
            self._username = _variable("USERNAME")
            self._token = _variable("BEARER_TOKEN")
            self._token_file = _variable("BEARER_TOKEN_FILE")
        if self._username and (self._token or self._token_file):
            raise ValueError("basic authentication and a bearer token are mutually exclusive")

        self._ca_certificates = _variable("CA_CERT_PATH")
        self._certificate = _variable("CLIENT_CERT_PATH")
        self._key = _variable("CLIENT_KEY_PATH") or self._certificate
        self._skips_verification = _variable("TLS_SKIP_VERIFY").lower() in ("1", "true")
        self._timeout = timeout
        # By process ID, because a forked process must not use the sockets of its parent.
        self._sessions: dict[int, requests.Session] = {}

    def __repr__(self) -> str:
        return f"Connection({self.address!r})"

    def headers(self) -> dict[str, str]:
        """Returns the headers with the tenant and the credentials. A token file is read each time, as it may rotate."""
        headers = {}
        if self._tenant:
            headers["X-Scope-OrgID"] = self._tenant
        if self._username:
            secret = base64.b64encode(f"{self._username}:{self._password}".encode()).decode()
            headers["Authorization"] = f"Basic {secret}"
        elif self._token or self._token_file:
            token = self._token or Path(self._token_file).read_text()
            headers["Authorization"] = f"Bearer {token.strip()}"
        return headers

    def tls_context(self) -> ssl.SSLContext | None:
        """Returns the TLS settings for a WebSocket, or `None` for plain HTTP."""
        if not self.address.startswith("https"):
            return None
        context = ssl.create_default_context(cafile=self._ca_certificates or None)
        if self._certificate:
            context.load_cert_chain(self._certificate, self._key)
        if self._skips_verification:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context

    def read(self, path: str, parameters: Mapping[str, Any]) -> requests.Response:
        """Calls a query endpoint. Parameters that are `None` are omitted. Raises `SkaldError`."""
        response = self._post(path, parameters, {}, self._timeout)
        if response.status_code >= 300:
            raise for_status(response.status_code, response.content.decode(errors="replace"))
        return response

    def push(self, labels: Mapping[str, str], entries: Sequence[Entry]) -> Rejection | None:
        """Pushes the entries of one stream. Raises `Unavailable`, after which it is safe to push them again."""
        values = [[str(entry.time), entry.line, entry.metadata] for entry in entries]
        body = json.dumps({"streams": [{"stream": labels, "values": values}]}).encode()
        headers = {"Content-Type": "application/json", "Content-Encoding": "gzip", "Accept": PUSH_REPORT}
        response = self._post("/loki/api/v1/push", gzip.compress(body, 1), headers, PUSH_TIMEOUT_SECONDS)
        if response.status_code in (200, 204):
            return None

        report = response.json() if response.headers.get("Content-Type") == PUSH_REPORT else {}
        error = for_status(response.status_code, report.get("message", response.text))
        if isinstance(error, Unavailable):
            raise error
        return Rejection(report.get("invalid_entries", len(entries)), str(error))

    def _post(self, path: str, body: Any, headers: dict[str, str], timeout: float) -> requests.Response:
        if os.getpid() not in self._sessions:
            self._sessions[os.getpid()] = self._new_session()
        try:
            return self._sessions[os.getpid()].post(
                self.address + path,
                data=body,
                headers=headers | self.headers(),
                timeout=(CONNECT_TIMEOUT_SECONDS, timeout),
                # A redirect would turn a push into a GET that succeeds.
                allow_redirects=False,
            )
        except requests.RequestException as error:
            raise Unavailable(f"the request to {self.address} failed: {_root_cause(error)}") from None

    def _new_session(self) -> requests.Session:
        session = requests.Session()
        verify = False if self._skips_verification else self._ca_certificates or True
        # Searching the environment for a proxy on each request would cost a fifth of a large read.
        settings = session.merge_environment_settings(self.address, {}, None, verify, None)
        session.trust_env = False
        # A proxy could not reach this machine, and must not see what is meant for it.
        session.proxies = {} if _is_loopback(urlsplit(self.address).hostname or "") else settings["proxies"]
        session.verify = settings["verify"]
        session.cert = (self._certificate, self._key) if self._certificate else None
        return session


def _is_loopback(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host.removeprefix("::ffff:"))
    except ValueError:
        return host.rstrip(".").split(".")[-1] == "localhost"
    return address.is_loopback or address.is_unspecified


def with_retries(action: Callable[[], T], deadline: float) -> T:
    """Retries `action` on `OSError` with exponential backoff until `deadline`, a `time.monotonic` value."""
    backoff = 0.5
    while True:
        try:
            return action()
        except OSError:
            if time.monotonic() + backoff > deadline:
                raise
        time.sleep(backoff)
        backoff = min(2 * backoff, 10)


def _variable(name: str) -> str:
    return os.environ.get(f"SKALD_{name}") or os.environ.get(f"LOKI_{name}", "")


def _root_cause(error: BaseException) -> BaseException:
    while error.__context__:
        error = error.__context__
    return error
