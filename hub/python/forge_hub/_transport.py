"""HTTP requests that outlast leader changes: each call retries across the nodes under one idempotency key."""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import random
import ssl
import threading
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NoReturn, TypeVar
from urllib.parse import unquote, urlencode, urlsplit

import urllib3
from urllib3 import BaseHTTPResponse, HTTPConnectionPool
from urllib3.exceptions import ConnectTimeoutError, HTTPError, SSLError

from ._context import Context
from .errors import AuthenticationError, ForgeError, InvalidRequestError, UnavailableError, from_problem

T = TypeVar("T")
Query = Mapping[str, Any]

#: How long a call keeps retrying without making progress.
RETRY_SECONDS = 60.0
#: A transport that retries for longer says so after this many failures in a row.
REPORTED_FAILURES = 20
BACKOFF_SECONDS_MIN = 0.02
BACKOFF_SECONDS_MAX = 1.0
CONNECT_SECONDS = 5.0
#: How long a node may stay silent, on top of the time that a long poll asks it to wait.
SILENCE_SECONDS = 30.0
#: How long a request may take although the caller's own timeout has expired.
OVERTIME_SECONDS = 2.0
#: A node gets more time to respond to an upload, which it first copies to its peers at no less than this rate.
REPLICATED_BYTES_PER_SECOND_MIN = 256 << 10
#: With less delay, one connection fills the link.
FAR_SECONDS_MIN = 0.02
#: Another node is preferred only if it responds this much sooner, handshakes included.
NEARER_SECONDS_MIN = 0.05
#: How long the hub serves downloads itself after its object store has failed.
STORE_PAUSE_SECONDS = 600.0
#: Idle connections that are kept to each node.
CONNECTIONS_MAX = 32
PAGE_ITEMS_MAX = 500
#: Errors that concern the node's own state, such as a partial upload, so that another node would not help.
_SAME_NODE_CODES = ("rate-limited", "offset-mismatch")


class Transport:
    """The connections to one cluster. Safe to share between threads, and to use after a fork.

    `check` is called before each attempt, and raises if the hub is known to have stopped. Its port may by then
    belong to another user.
    """

    def __init__(self, context: Context, check: Callable[[], None] = lambda: None) -> None:
        for url in context.urls:
            if urlsplit(url).scheme not in ("http", "https") or not urlsplit(url).hostname:
                raise InvalidRequestError(f"invalid URL `{url}`; expected one like https://hub.example.com:7400")
        if context.ca and not os.path.isfile(context.ca):
            raise InvalidRequestError(f"CA certificate {context.ca} not found")
        self.context = context
        #: The URL of the node in use.
        self.url = context.urls[0]
        #: The URLs that were given, followed by those that the cluster advertises.
        self.urls = context.urls
        self.closed = False
        self._check = check
        self._retry_seconds: float | None = None
        self._answered = False
        #: The time of the quickest recent response.
        self.delay = math.inf
        self._has_searched = self._has_used_store = False
        self._store_failed_at = -math.inf
        self._pools: dict[tuple[int, str], HTTPConnectionPool] = {}
        self._headers = {"User-Agent": "forge-hub-python", "Forge-Nodes": "?"}
        if context.key:
            self._headers["Authorization"] = f"Bearer {context.key}"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client or a job cannot be pickled, because it holds the API key; pass `job.id` instead")

    def patient(self, seconds: float, check: Callable[[], None]) -> Transport:
        """Return a transport on the same connections that retries for this long, unless `check` raises."""

        def check_both() -> None:
            self.check_open()
            check()

        other = Transport(self.context)
        vars(other).update(vars(self), _check=check_both, _retry_seconds=seconds)
        return other

    def close(self) -> None:
        """Close the connections. Later requests raise `ForgeError`, and so do those that are being retried."""
        self.closed = True
        for pool in list(self._pools.values()):
            pool.close()

    def check_open(self) -> None:
        """Raise if nothing may be sent any more, because the client is closed or its hub has stopped."""
        if self.closed:
            raise ForgeError("the client is closed", "closed")
        self._check()

    def is_far(self) -> bool:
        """Return whether it takes several connections to fill the link to the hub."""
        return self.delay >= FAR_SECONDS_MIN

    def accepts_store(self) -> bool:
        """Return whether a download may be redirected to the cluster's object store."""
        return time.monotonic() > self._store_failed_at + STORE_PAUSE_SECONDS

    def avoid_store(self) -> bool:
        """Have the hub serve the next downloads itself, and return whether any came from the store."""
        self._store_failed_at = time.monotonic()
        return self._has_used_store

    def get_from_store(self, url: str, headers: Mapping[str, str]) -> BaseHTTPResponse:
        """Open a signed URL, without the API key and with the system's root certificates. Raises `HTTPError`."""
        self._has_used_store, parts = True, urlsplit(url)
        pool = self._pool(f"{parts.scheme}://{parts.netloc}", None)
        response = pool.urlopen(
            "GET",
            url if pool.proxy and parts.scheme == "http" else f"{parts.path}?{parts.query}",
            headers=headers,
            retries=False,
            redirect=False,
            assert_same_host=False,
            timeout=urllib3.Timeout(connect=CONNECT_SECONDS, read=SILENCE_SECONDS),
            preload_content=False,
        )
        if response.status not in (200, 206):
            response.close()
            raise HTTPError(f"HTTP status {response.status}")
        return response

    def _find_nearest(self) -> None:
        """Switch to the node that passes a health check first, in the background."""
        self._has_searched, current, winner = True, self.url, threading.Lock()

        def check(node: str) -> None:
            time.sleep(0 if node == current else NEARER_SECONDS_MIN)
            # A new connection, so that the current node has no advantage.
            with contextlib.suppress(HTTPError), _connect(node, self.context.ca) as pool:
                response = pool.urlopen("GET", f"{urlsplit(node).path}/readyz", retries=False, timeout=CONNECT_SECONDS)
                if response.status == 200 and winner.acquire(blocking=False) and self.url == current:
                    self.url = node

        for node in self.urls:
            threading.Thread(target=check, args=(node,), daemon=True).start()

    def json(
        self,
        method: str,
        path: str,
        *,
        query: Query | None = None,
        body: Any = None,
        wait: float = 0,
        deadline: float | None = None,
    ) -> Any:
        """Like `request`, but return the parsed body, or None if it is empty."""
        data = self.request(method, path, query=query, body=body, wait=wait, deadline=deadline).data
        return json.loads(data) if data else None

    def items(self, path: str, query: Query | None = None) -> Iterator[Any]:
        """Yield the items of all pages of a list."""
        query = {"limit": PAGE_ITEMS_MAX, **(query or {})}
        while True:
            page = self.json("GET", path, query=query)
            yield from page["data"]
            if page["next_page_token"] is None:
                return
            query["page_token"] = page["next_page_token"]

    def request(
        self,
        method: str,
        path: str,
        *,
        query: Query | None = None,
        body: Any = None,
        wait: float = 0,
        deadline: float | None = None,
    ) -> BaseHTTPResponse:
        """Send a request with retries, and return the complete response, which has `.data` and `.headers`.

        `body` is sent as JSON, and entries of `query` that are None are omitted. `wait` makes it a long poll of that
        many seconds. Once `time.monotonic()` passes `deadline`, `TimeoutError` is raised instead of retrying.
        """
        headers = {} if method == "GET" else {"Idempotency-Key": os.urandom(16).hex()}
        data = None
        if body is not None:
            headers["Content-Type"] = "application/json"
            data = _encode(body)
        try:
            return self.retrying(
                lambda node: self.send(
                    node, method, path, query=query, body=data, headers=headers, wait=wait, deadline=deadline
                ),
                deadline=deadline,
            )
        except UnavailableError as error:
            error.outcome_unknown &= method != "GET"
            if error.outcome_unknown:
                error.fixes.append("the request may have been applied; check `hub.jobs()` before you repeat it")
            raise

    def retrying(
        self, attempt: Callable[[str], T], *, progress: Callable[[], int] = lambda: 0, deadline: float | None = None
    ) -> T:
        """Call `attempt` with the URL of a node until it no longer fails for a transient reason.

        Raises `UnavailableError` after `RETRY_SECONDS` in which `progress` reached no new high.
        """
        failures, since, reached, unknown = 0, 0.0, progress(), False
        while True:
            self.check_open()
            node = self.url
            try:
                return attempt(node)
            except UnavailableError as error:
                failure, stay = error, error.code in _SAME_NODE_CODES
                unknown |= error.problem.get("outcome") != "not_applied"
            except HTTPError as error:
                failure = _network_failure(node, error)
                sent = not isinstance(error, ConnectTimeoutError)
                unknown |= sent
                # An idle connection may just have been closed, and a partial upload exists only on this node.
                stay = sent and self._answered and (failures == 0 or progress() > reached)
            if self.closed:
                continue
            now = time.monotonic()
            if failures == 0 or progress() > reached:
                failures, since, reached = 0, now, progress()
            failures += 1
            # If no node has ever answered, the URL is more likely wrong than the cluster is to come back.
            if self._retry_seconds and failures == REPORTED_FAILURES:
                logging.getLogger("forge_hub").warning("Waiting for the hub to come back: %s", failure.detail)
            if now - since > (self._retry_seconds or RETRY_SECONDS) or (
                not self._answered and failures >= len(self.urls)
            ):
                failure.outcome_unknown = unknown
                raise failure
            if deadline is not None and now > deadline:
                raise TimeoutError(f"timed out: {failure.detail}")
            if not stay and self.url == node:
                urls = self.urls
                self.url = urls[(urls.index(node) + 1) % len(urls) if node in urls else 0]
            backoff = min(BACKOFF_SECONDS_MIN * 2 ** min(failures - 1, 16), BACKOFF_SECONDS_MAX)
            # The global generator is the caller's, who may have seeded it.
            time.sleep(backoff * random.SystemRandom().uniform(0.5, 1))

    def send(
        self,
        node: str,
        method: str,
        path: str,
        *,
        query: Query | None = None,
        body: bytes | Iterable[bytes] | None = None,
        headers: Mapping[str, str] | None = None,
        wait: float = 0,
        stream: bool = False,
        accept: tuple[int, ...] = (),
        stored_bytes: int = 0,
        deadline: float | None = None,
    ) -> BaseHTTPResponse:
        """Make one attempt, within `retrying`. Raises for an error status that is not in `accept`.

        With `stream`, the body is not read: use `response.stream()`, and `response.close()` if you stop early.
        `stored_bytes` is the size of the blob that the request may complete.
        """
        pairs = {name: value for name, value in (query or {}).items() if value is not None}
        if wait > 0:
            pairs["wait"] = f"{max(1, round(wait * 1000))}ms"
        pool, started = self._pool(node, self.context.ca), time.monotonic()
        silence = wait + SILENCE_SECONDS + stored_bytes / REPLICATED_BYTES_PER_SECOND_MIN
        # A proxy of plain HTTP needs the whole URL.
        base = node if pool.proxy and node.startswith("http:") else urlsplit(node).path
        # The connect timeout also applies to each write of the body.
        connect = CONNECT_SECONDS if body is None or isinstance(body, bytes) else SILENCE_SECONDS
        if deadline is not None:
            left = max(0, deadline - started) + OVERTIME_SECONDS
            connect, silence = min(connect, left), min(silence, left)
        response = pool.urlopen(
            method,
            base + path + (f"?{urlencode(pairs)}" if pairs else ""),
            body=body,
            headers={**self._headers, **(headers or {})},
            retries=False,
            redirect=False,
            assert_same_host=False,
            timeout=urllib3.Timeout(connect=connect, read=silence),
            preload_content=not stream,
        )
        self._answered = True
        if not wait:
            # It rises slowly, because a response can also be late for other reasons.
            self.delay = min(time.monotonic() - started, 1.25 * self.delay)
        if advertised := response.headers.get("Forge-Nodes"):
            # The key must not leave TLS because a node advertises a plain URL.
            schemes = ("https://",) if node.startswith("https:") else ("https://", "http://")
            found = (url for url in advertised.split(",") if url.startswith(schemes))
            self.urls = tuple(dict.fromkeys((*self.context.urls, *found)))
            if len(self.urls) > 1 and not self._has_searched and not wait and self.is_far():
                self._find_nearest()
        if response.status >= 300 and response.status not in accept:
            raise from_problem(response.status, _problem(node, response))
        return response

    def _pool(self, node: str, ca: str | None) -> HTTPConnectionPool:
        key = (os.getpid(), node)
        if key not in self._pools:
            self._pools.setdefault(key, _connect(node, ca))
        return self._pools[key]


def _connect(node: str, ca: str | None) -> HTTPConnectionPool:
    """Return a pool that trusts only `ca`, if given, and honours the proxy variables except for this machine.

    With a CA, an ``http`` URL is reached over TLS as well. A local node offers both on its port, and whoever takes
    that port over must neither get the API key nor send us pickles.
    """
    if ca and node.startswith("http://"):
        node = "https" + node.removeprefix("http")
    url = urlsplit(node)
    host = url.hostname or ""
    proxy = urllib.request.getproxies().get(url.scheme)
    if not proxy or host in ("localhost", "::1") or host.startswith("127.") or urllib.request.proxy_bypass(host):
        return urllib3.PoolManager(maxsize=CONNECTIONS_MAX, ca_certs=ca).connection_from_url(node)
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    login = urllib3.util.parse_url(proxy).auth
    headers = urllib3.make_headers(proxy_basic_auth=unquote(login)) if login else None
    manager = urllib3.ProxyManager(proxy, proxy_headers=headers, maxsize=CONNECTIONS_MAX, ca_certs=ca)
    return manager.connection_from_url(node)


def _network_failure(node: str, error: HTTPError) -> UnavailableError:
    cause = error.__cause__ or next((arg for arg in error.args if isinstance(arg, BaseException)), error)
    if isinstance(error, SSLError) and isinstance(cause, ssl.SSLCertVerificationError):
        fix = "pass the cluster's CA certificate as `ca=`, or set FORGE_CA"
        raise AuthenticationError(f"the certificate of {node} is not trusted: {cause}", "untrusted", [fix]) from None
    fix = "check the URL, or start a hub on this machine with `forge_hub.local()`"
    return UnavailableError(f"could not reach {node}: {cause}", "unreachable", [fix])


def _problem(node: str, response: BaseHTTPResponse) -> dict[str, Any]:
    if response.data and "problem+json" in response.headers.get("Content-Type", ""):
        return dict(json.loads(response.data))
    return {"detail": f"{node} responded with HTTP status {response.status} {response.reason}"}


def _encode(body: Any) -> bytes:
    def plain(value: Any) -> Any:
        if hasattr(value, "tolist"):  # NumPy's scalars and arrays, and pandas' series
            return value.tolist()
        if isinstance(value, range):
            return list(value)
        raise TypeError(f"an argument of type {type(value).__name__} cannot be sent as JSON")

    try:
        return json.dumps(body, default=plain, allow_nan=False, separators=(",", ":")).encode()
    except ValueError as error:
        raise InvalidRequestError(f"invalid argument: {error}") from None
