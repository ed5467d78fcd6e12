"""Log from calls."""

import logging

import forge_hub

hub = forge_hub.Client()

logging.basicConfig(level=logging.INFO)
log = logging.getLogger(__name__)


def step(i):
    log.info("step %d/2", i)
    return i


assert hub.map(step, [1, 2]) == [1, 2]
