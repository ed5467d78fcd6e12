"""Gives a worker the levels and formats of the client's loggers. It travels with each job, as `forge_logging`.

Records are printed on the worker, so they are part of the task's log whether or not a client is watching. This module
may import only the standard library.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Iterator
from typing import Any

Settings = dict[str, Any]

_DEFAULT: Settings = {"level": logging.NOTSET, "propagate": True, "disabled": False, "handlers": []}
_STYLES: dict[type, str] = {logging.StrFormatStyle: "{", logging.StringTemplateStyle: "$"}

#: The settings that each logger has been given, and whether its package had been imported by then.
_adopted: dict[str, tuple[Settings, bool]] = {}


def describe() -> dict[str, Settings]:
    """Return the settings of the loggers that have any, by name."""
    described = {"": _describe_logger(logging.root) | {"disabled_level": logging.root.manager.disable}}
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if not isinstance(logger, logging.Logger):
            continue
        is_configured = logger.level or logger.handlers or logger.disabled or not logger.propagate
        if is_configured and (settings := _describe_logger(logger)) != _DEFAULT:
            described[name] = settings
    return described


def _describe_logger(logger: logging.Logger) -> Settings:
    handlers = [_describe_handler(handler) for handler in _handlers_to_mirror(logger)]
    return {
        "level": int(logger.level),
        "propagate": logger.propagate,
        "disabled": logger.disabled,
        "handlers": handlers,
    }


def _handlers_to_mirror(logger: logging.Logger) -> list[logging.Handler]:
    """Return the handlers of a logger that a worker imitates: normally those that print to stdout or stderr.

    A worker cannot reach other destinations, such as files. If the logger has only such handlers, and its records reach
    no ancestor's handler, return the first handler so that the worker prints the records instead of losing them.
    """
    if printing := [handler for handler in logger.handlers if _stream_name(handler)]:
        return printing
    ancestor = logger
    while ancestor.propagate and ancestor.parent:
        ancestor = ancestor.parent
        if _active_handlers(ancestor):
            return []
    return _active_handlers(logger)[:1]


def _active_handlers(logger: logging.Logger) -> list[logging.Handler]:
    return [handler for handler in logger.handlers if not isinstance(handler, logging.NullHandler)]


def _stream_name(handler: logging.Handler) -> str | None:
    stream = getattr(handler, "stream", handler)
    if stream in (sys.stdout, sys.__stdout__):
        return "stdout"
    return "stderr" if stream in (sys.stderr, sys.__stderr__) else None


def _describe_handler(handler: logging.Handler) -> Settings:
    style = getattr(handler.formatter, "_style", None)
    return {
        "level": int(handler.level),
        "stream": _stream_name(handler) or "stderr",
        "format": str(getattr(style, "_fmt", "%(message)s")),
        "style": _STYLES.get(type(style), "%"),
        "date_format": getattr(handler.formatter, "datefmt", None),
    }


class _Mirror(logging.Handler):
    """Prints records like one of the client's handlers."""

    def __init__(self, logger: logging.Logger, settings: Settings) -> None:
        super().__init__(settings["level"])
        self._logger = logger
        self._stream_name = settings["stream"]
        self.formatter = logging.Formatter(settings["format"], settings["date_format"], settings["style"], False)

    def format(self, record: logging.LogRecord) -> str:
        try:
            return super().format(record)
        except (KeyError, ValueError):
            # The format has a field that a filter or a formatter of the client would have added.
            return logging.Formatter(logging.BASIC_FORMAT).format(record)

    def emit(self, record: logging.LogRecord) -> None:
        # An import or an initializer may have added a handler that prints the record already.
        if any(map(_stream_name, self._logger.handlers)):
            return
        stream = getattr(sys, self._stream_name)
        tqdm = sys.modules.get("tqdm")
        try:
            # Keep the record from garbling a progress bar.
            with tqdm.tqdm.external_write_mode(stream) if tqdm else contextlib.nullcontext():
                stream.write(self.format(record) + "\n")
        except Exception:
            self.handleError(record)


def adopt(described: dict[str, Settings]) -> None:
    """Configure each logger whose settings have changed. Other loggers keep any level that a call has set."""
    for name in described.keys() | _adopted.keys():
        settings = described.get(name, _DEFAULT)
        # A library may reset its logger when it is imported, so its import counts as a change.
        is_package_imported = name.partition(".")[0] in sys.modules
        version = (settings, is_package_imported)
        if _adopted.get(name) != version:
            _adopted[name] = version
            _configure(logging.getLogger(name), settings)


def _configure(logger: logging.Logger, settings: Settings) -> None:
    logger.setLevel(settings["level"])
    logger.propagate = settings["propagate"]
    logger.disabled = settings["disabled"]
    _remove_mirrors(logger)
    for handler in settings["handlers"]:
        logger.addHandler(_Mirror(logger, handler))
    if logger is logging.root:
        logging.disable(settings["disabled_level"])
        # `logging.warning` and the like add a printing handler if the root has none. Remove any such handler, because
        # the mirrors of the client's handlers stay silent while it exists.
        for handler in list(logger.handlers):
            if settings["handlers"] and _stream_name(handler):
                logger.removeHandler(handler)


def _remove_mirrors(logger: logging.Logger) -> None:
    logger.handlers = [handler for handler in logger.handlers if not isinstance(handler, _Mirror)]


@contextlib.contextmanager
def allowing_basic_config() -> Iterator[None]:
    """Let an initializer use `logging.basicConfig`, which does nothing once the root logger has a handler."""
    mirrors = [handler for handler in logging.root.handlers if isinstance(handler, _Mirror)]
    last_resort = logging.lastResort
    _remove_mirrors(logging.root)
    # Until the initializer adds a handler, its records are still printed in the client's format.
    logging.lastResort = mirrors[0] if mirrors else last_resort
    try:
        yield
    finally:
        logging.lastResort = last_resort
        logging.root.handlers += mirrors
