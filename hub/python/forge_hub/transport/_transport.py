"""HTTP requests that outlast leader changes and outages. Each retries across the nodes under one idempotency key.

The rule: **a request that concerns an accepted job waits for the hub without limit, and any other gives up.** A
submission that may have been accepted waits too. `Transport.retrying` enforces this, and a `Job` holds only a `waiting`
transport, so everything that is reached through a job follows the rule. `_waiting` has what ends a wait early.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import random
import re
import socket
import ssl
import threading
import time
import urllib.request
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NoReturn, TypeVar
from urllib.parse import unquote, urlencode, urlsplit

import urllib3
from urllib3 import BaseHTTPResponse, HTTPConnectionPool
from urllib3.exceptions import ConnectTimeoutError, HTTPError, SSLError

from ..errors import AuthenticationError, ForgeError, InvalidRequestError, UnavailableError, from_problem, warn
from . import _version, _waiting
from ._context import Context

T = TypeVar("T")
Query = Mapping[str, Any]

#: How long a request that concerns no accepted job keeps retrying without making progress.
RETRY_SECONDS = 60.0
#: How long a submission with an unknown outcome is repeated. The hub remembers its idempotency key for a day.
RESUBMIT_SECONDS_MAX = 20 * 3600
BACKOFF_SECONDS_MIN = 0.02
BACKOFF_SECONDS_MAX = 1.0
CONNECT_SECONDS = 5.0
#: How long a node may stay silent, on top of the time that a long poll asks it to wait.
SILENCE_SECONDS = 30.0
#: How long a request may take although the caller's own timeout has expired.
OVERTIME_SECONDS = 2.0
#: A node gets more time to respond to an upload, which it first copies to its peers at no less than this rate.
REPLICATED_BYTES_PER_SECOND_MIN = 256 << 10
#: Minimum latency at which transfers use several connections. Below it, one connection saturates the link.
FAR_SECONDS_MIN = 0.02
#: The latency estimate at most doubles in this time, however many responses are late, because a busy hub is late too.
DELAY_HOLD_SECONDS = 10.0
#: Another node is preferred only if it responds this much sooner, handshakes included.
NEARER_SECONDS_MIN = 0.05
#: How long the hub serves downloads itself after its object store has failed.
STORE_PAUSE_SECONDS = 600.0
#: Idle connections that are kept to each node.
CONNECTIONS_MAX = 32
PAGE_ITEMS_MAX = 500
#: Errors that concern the node's own state, such as a partial upload, so that another node would not help.
_SAME_NODE_CODES = ("rate_limited", "offset_mismatch")
#: The paths at which a POST creates a job.
_SUBMISSION_PATH = re.compile(r"/v1/jobs(/\w+/retry)?")
#: Keepalive probes detect a dead connection even while the response to a large upload may take hours.
_TCP_OPTIONS = {"TCP_NODELAY": 1, "TCP_KEEPIDLE": 15, "TCP_KEEPALIVE": 15, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 4}
_SOCKET_OPTIONS = [
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    *(
        (socket.IPPROTO_TCP, getattr(socket, name), value)
        for name, value in _TCP_OPTIONS.items()
        if hasattr(socket, name)
    ),
]


@dataclass(eq=False)
class Link:
    """The state that a client's transports share."""

    #: The URL of the node in use.
    url: str
    #: The URLs that were given, followed by those that the cluster advertises.
    urls: tuple[str, ...]
    #: The ID of the API key's user, once it has been looked up.
    user_id: str | None = None
    is_closed: bool = False
    has_answered: bool = False
    #: The time of the quickest recent response.
    delay: float = math.inf
    delay_set_at: float = -math.inf
    has_warned: bool = False
    #: The `Forge-Version` header of the latest response.
    hub_version: str = ""
    has_searched: bool = False
    has_used_store: bool = False
    store_failed_at: float = -math.inf
    #: The manifests of recent jobs, which probably still hold them and their files.
    manifests: deque[str] = field(default_factory=lambda: deque(maxlen=16))
    #: The pins and wheels for recent requirements.
    packages: dict[tuple[str, ...], dict[str, Any]] = field(default_factory=dict)
    #: The `JobCore` of each job whose files come back to this process, by ID.
    jobs_with_files: weakref.WeakValueDictionary[str, Any] = field(default_factory=weakref.WeakValueDictionary)
    outage: _waiting.Outage = field(default_factory=_waiting.Outage)

    def record_delay(self, seconds: float) -> None:
        """Update the latency estimate with the response time of one request."""
        now = time.monotonic()
        if seconds <= self.delay or now >= self.delay_set_at + DELAY_HOLD_SECONDS:
            self.delay = min(seconds, 2 * self.delay)
            self.delay_set_at = now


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
        self.link = Link(context.urls[0], context.urls)
        self.waits_for_hub = False
        #: Where the browser is logged in, if that is not at the node's URL.
        self.dashboard_origin: str | None = None
        self._check = check
        self._pools: dict[tuple[int, str], HTTPConnectionPool] = {}
        self._headers = {"User-Agent": "forge-hub-python", "Forge-Version": _version.header(), "Forge-Nodes": "?"}
        if context.key:
            self._headers["Authorization"] = f"Bearer {context.key}"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client or a job cannot be pickled, because it holds the API key; pass `job.id` instead")

    def waiting(self, check: Callable[[], None] = lambda: None) -> Transport:
        """Return a transport on the same connections that outlasts any outage, unless `check` raises."""

        def check_both() -> None:
            self.check_open()
            check()

        other: Transport = self.copy()
        other._check = check_both
        other.waits_for_hub = True
        return other

    def copy(self) -> Transport:
        """Return another transport on the same connections."""
        other = object.__new__(Transport)
        vars(other).update(vars(self))
        return other

    def close(self) -> None:
        """Close the connections. Later requests raise `ForgeError`, and so do those that are being retried."""
        self.link.is_closed = True
        for pool in list(self._pools.values()):
            pool.close()

    def check_open(self) -> None:
        """Raise if nothing may be sent any more, because the client is closed or its hub has stopped."""
        if self.link.is_closed:
            raise ForgeError("the client is closed", "closed")
        _waiting.check_wanted()
        self._check()

    def is_far(self) -> bool:
        """Return whether it takes several connections to fill the link to the hub."""
        return self.link.delay >= FAR_SECONDS_MIN

    def accepts_store(self) -> bool:
        """Return whether a download may be redirected to the cluster's object store."""
        return time.monotonic() > self.link.store_failed_at + STORE_PAUSE_SECONDS

    def avoid_store(self) -> bool:
        """Have the hub serve the next downloads itself, and return whether any came from the store."""
        self.link.store_failed_at = time.monotonic()
        return self.link.has_used_store

    def get_from_store(self, url: str, headers: Mapping[str, str]) -> BaseHTTPResponse:
        """Open a signed URL, without the API key and with the system's root certificates. Raises `HTTPError`."""
        self.link.has_used_store = True
        parts = urlsplit(url)
        pool = self._pool(f"{parts.scheme}://{parts.netloc}", None)
        response = pool.urlopen(
            "GET",
            url if pool.proxy and parts.scheme == "http" else f"{parts.path}?{parts.query}",
            headers=headers,
            retries=False,
            redirect=False,
            assert_same_host=False,
            timeout=_timeout(CONNECT_SECONDS, SILENCE_SECONDS),
            preload_content=False,
        )
        if response.status not in (200, 206):
            response.close()
            raise HTTPError(f"HTTP status {response.status}")
        return response

    def _find_nearest(self) -> None:
        """Switch to the node that passes a health check first, in the background."""
        self.link.has_searched = True
        current = self.link.url
        winner = threading.Lock()

        def check(node: str) -> None:
            time.sleep(0 if node == current else NEARER_SECONDS_MIN)
            # A new connection, so that the current node has no advantage.
            with contextlib.suppress(HTTPError), _connect(node, self.context.ca) as pool:
                response = pool.urlopen("GET", f"{urlsplit(node).path}/readyz", retries=False, timeout=CONNECT_SECONDS)
                if response.status == 200 and winner.acquire(blocking=False) and self.link.url == current:
                    self.link.url = node

        for node in self.link.urls:
            threading.Thread(target=check, args=(node,), daemon=True).start()

    def json(
        self,
        method: str,
        path: str,
        *,
        query: Query | None = None,
        body: Any = None,
        wait: float = 0,
    ) -> Any:
        """Like `request`, but return the parsed body, or None if it is empty."""
        data = self.request(method, path, query=query, body=body, wait=wait).data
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
    ) -> BaseHTTPResponse:
        """Send a request with retries, and return the complete response, which has `.data` and `.headers`.

        `body` is sent as JSON, and entries of `query` that are None are omitted. `wait` makes it a long poll of that
        many seconds.
        """
        headers = {} if method == "GET" else {"Idempotency-Key": os.urandom(16).hex()}
        data = None
        if body is not None:
            headers["Content-Type"] = "application/json"
            data = _encode(body)
        try:
            return self.retrying(
                lambda node: self.send(node, method, path, query=query, body=data, headers=headers, wait=wait),
                is_submission=method == "POST" and _SUBMISSION_PATH.fullmatch(path) is not None,
            )
        except UnavailableError as error:
            error.outcome_unknown &= method != "GET"
            if error.outcome_unknown:
                error.fixes.append("the request may have been applied; check `hub.jobs()` before you repeat it")
            raise

    def retrying(
        self, attempt: Callable[[str], T], *, progress: Callable[[], int] = lambda: 0, is_submission: bool = False
    ) -> T:
        """Call `attempt` with the URL of a node until it no longer fails for a transient reason.

        Unless the request waits under this module's rule, raises `UnavailableError` after `RETRY_SECONDS` in which
        `progress` reached no new high. Raises `TimeoutError` once the caller's deadline has passed.
        """
        link = self.link
        failure_count = 0
        failing_since = 0.0
        reached = progress()
        #: When the first attempt that may have been applied began, on the wall clock, which includes a laptop's sleep.
        unknown_since = math.inf
        try:
            while True:
                self.check_open()
                node = link.url
                began = time.time()
                try:
                    result = attempt(node)
                except UnavailableError as error:
                    failure = error
                    is_unknown = error.problem.get("outcome") != "not_applied"
                    stays = error.code in _SAME_NODE_CODES
                except HTTPError as error:
                    failure = _network_failure(node, error, self.waits_for_hub)
                    is_unknown = not isinstance(error, ConnectTimeoutError)
                    # An idle connection may just have been closed, and a partial upload exists only on this node.
                    stays = is_unknown and link.has_answered and (failure_count == 0 or progress() > reached)
                    # After a sleep, the idle connections are dead too, and each would take a timeout to find out.
                    self._pools.pop((os.getpid(), node), None)
                else:
                    link.outage.resume(attempt)
                    _waiting.check_wanted()
                    return result
                self.check_open()
                if progress() > reached:
                    reached = progress()
                    failure_count = 0
                    link.outage.resume(attempt)
                if failure_count == 0:
                    failing_since = time.monotonic()
                failure_count += 1
                if is_unknown:
                    unknown_since = min(unknown_since, began)
                failure.outcome_unknown = unknown_since < math.inf
                waits = self.waits_for_hub or (is_submission and failure.outcome_unknown)
                if not waits and self._has_tried_enough(failure_count, failing_since):
                    raise failure
                if not stays:
                    self._leave(node)
                if not _waiting.seconds_left():
                    raise TimeoutError(f"timed out: {failure.detail}")
                link.outage.stall(attempt, failure.detail)
                _back_off(failure_count)
                if is_submission and time.time() > unknown_since + RESUBMIT_SECONDS_MAX:
                    raise failure
        finally:
            link.outage.forget(attempt)

    def _has_tried_enough(self, failure_count: int, failing_since: float) -> bool:
        if self.link.has_answered:
            return time.monotonic() > failing_since + RETRY_SECONDS
        # If no node has ever answered, the URL is more likely wrong than the cluster is to come back.
        return failure_count >= len(self.link.urls)

    def _leave(self, node: str) -> None:
        """Switch to the next node, unless another request has done so."""
        urls = self.link.urls
        if self.link.url == node:
            self.link.url = urls[(urls.index(node) + 1) % len(urls) if node in urls else 0]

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
    ) -> BaseHTTPResponse:
        """Make one attempt, within `retrying`. Raises for an error status that is not in `accept`.

        With `stream`, the body is not read: use `response.stream()`, and `response.close()` if you stop early.
        `stored_bytes` is the size of the blob that the request may complete.
        """
        pairs = {name: value for name, value in (query or {}).items() if value is not None}
        if wait > 0:
            pairs["wait"] = f"{max(1, round(wait * 1000))}ms"
        pool = self._pool(node, self.context.ca)
        started = time.monotonic()
        silence = wait + SILENCE_SECONDS + stored_bytes / REPLICATED_BYTES_PER_SECOND_MIN
        # A proxy of plain HTTP needs the whole URL.
        base = node if pool.proxy and node.startswith("http:") else urlsplit(node).path
        # The connect timeout also applies to each write of the body.
        connect = CONNECT_SECONDS if body is None or isinstance(body, bytes) else SILENCE_SECONDS
        response = pool.urlopen(
            method,
            base + path + (f"?{urlencode(pairs)}" if pairs else ""),
            body=body,
            headers={**self._headers, **(headers or {})},
            retries=False,
            redirect=False,
            assert_same_host=False,
            timeout=_timeout(connect, silence),
            preload_content=not stream,
        )
        self.link.has_answered = True
        if not wait:
            self.link.record_delay(time.monotonic() - started)
        if advertised := response.headers.get("Forge-Nodes"):
            # The key must not leave TLS because a node advertises a plain URL.
            schemes = ("https://",) if node.startswith("https:") else ("https://", "http://")
            found = (url for url in advertised.split(",") if url.startswith(schemes))
            self.link.urls = tuple(dict.fromkeys((*self.context.urls, *found)))
            if len(self.link.urls) > 1 and not self.link.has_searched and not wait and self.is_far():
                self._find_nearest()
        if response.status >= 300 and response.status not in accept:
            raise from_problem(response.status, _problem(node, response))
        if "Forge-Warning" in response.headers and not self.link.has_warned:
            self.link.has_warned = True
            warn(response.headers["Forge-Warning"])
        self._read_version(response.headers.get("Forge-Version", ""))
        return response

    def _read_version(self, header: str) -> None:
        if header != self.link.hub_version:
            self.link.hub_version = header
            if warning := _version.warning(header):
                warn(warning)

    def _pool(self, node: str, ca: str | None) -> HTTPConnectionPool:
        key = (os.getpid(), node)
        return self._pools.get(key) or self._pools.setdefault(key, _connect(node, ca))


def _back_off(failure_count: int) -> None:
    seconds = min(BACKOFF_SECONDS_MIN * 2 ** min(failure_count - 1, 16), BACKOFF_SECONDS_MAX)
    # Avoid the global random generator, which the caller may have seeded.
    time.sleep(min(seconds * random.SystemRandom().uniform(0.5, 1), _waiting.seconds_left()))


def _timeout(connect: float, silence: float) -> urllib3.Timeout:
    left = _waiting.seconds_left() + OVERTIME_SECONDS
    return urllib3.Timeout(connect=min(connect, left), read=min(silence, left))


def _connect(node: str, ca: str | None) -> HTTPConnectionPool:
    """Return a pool that trusts only `ca`, if given, and honours the proxy variables except for this machine.

    With a CA, an ``http`` URL is reached over TLS as well. A local node offers both on its port, and whoever takes
    that port over must neither get the API key nor send us pickles.
    """
    if ca and node.startswith("http://"):
        node = "https" + node.removeprefix("http")
    url = urlsplit(node)
    host = url.hostname or ""
    options: dict[str, Any] = {"maxsize": CONNECTIONS_MAX, "ca_certs": ca, "socket_options": _SOCKET_OPTIONS}
    proxy = urllib.request.getproxies().get(url.scheme)
    if not proxy or host in ("localhost", "::1") or host.startswith("127.") or urllib.request.proxy_bypass(host):
        return urllib3.PoolManager(**options).connection_from_url(node)
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    login = urllib3.util.parse_url(proxy).auth
    headers = urllib3.make_headers(proxy_basic_auth=unquote(login)) if login else None
    manager = urllib3.ProxyManager(proxy, proxy_headers=headers, **options)
    return manager.connection_from_url(node)


def _network_failure(node: str, error: HTTPError, waits_for_hub: bool) -> UnavailableError:
    cause = error.__cause__ or next((arg for arg in error.args if isinstance(arg, BaseException)), error)
    # A laptop can wake up behind a captive portal, which answers in the place of the hub.
    if not waits_for_hub and isinstance(error, SSLError) and isinstance(cause, ssl.SSLCertVerificationError):
        fix = "pass the cluster's CA certificate as `ca=`, or set FORGE_CA"
        raise AuthenticationError(f"the certificate of {node} is not trusted: {cause}", "untrusted", [fix]) from None
    fix = "check the URL, or start a hub on this machine with `forge_hub.local()`"
    if isinstance(cause, ssl.SSLError) and cause.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        fix = "check the port; if the hub has no TLS, start its URL with http://"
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
