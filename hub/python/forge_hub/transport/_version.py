"""The `Forge-Version` header, in which the client and the hub state their release and cluster format."""

from __future__ import annotations

import re

#: A test compares these with the version of the `forge` program.
RELEASE = "0.5.0"
CLUSTER_FORMAT = 5


def header() -> str:
    """Return the value that this client sends."""
    return f"{RELEASE}; format={CLUSTER_FORMAT}"


def warning(hub_header: str) -> str | None:
    """Return a warning if the hub has an older cluster format, and so may lack features of this client."""
    hub = re.match(r"(?P<release>[\d.]+);.*\bformat=(?P<format>\d+)", hub_header)
    if not hub or int(hub["format"]) >= CLUSTER_FORMAT:
        return None
    return (
        f"the client is {RELEASE} (cluster format {CLUSTER_FORMAT}), "
        f"but the hub is {hub['release']} (cluster format {hub['format']}); "
        f"install release {hub['release']} of the client, or upgrade the hub"
    )
