"""Structured logging: each event, from kvbus or from a library, is one line of JSON on standard error.

Logging must never affect the node's behaviour, so a line that cannot be rendered or written raises no exception.
"""

import logging
import sys

import structlog

from kvbus.runtime.standard_error import detach_standard_error


def configure_logs(node: str, file: str | None = None) -> None:
    """Give structlog events and standard library records the same format and destination.

    Args:
        node: The node's name, which is added to every line.
        file: The file that standard error is redirected to, if that file should be rotated.
    """
    detach_standard_error(file)
    processors: list[structlog.typing.Processor] = [
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso"),
        structlog.processors.format_exc_info,
    ]

    def add_node_name(logger: object, method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
        return {"node": node, **event}

    structlog.configure(
        processors=[add_node_name, *processors, _render],
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, _render],
            foreign_pre_chain=[add_node_name, structlog.stdlib.add_logger_name, *processors],
        )
    )
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    # Hide APScheduler's warnings, because it warns about every job run that a busy node skips.
    logging.getLogger("apscheduler").setLevel(logging.ERROR)
    # Hide uvicorn's warnings. It warns about every request that is not valid HTTP, so any client could flood the log.
    logging.getLogger("uvicorn").setLevel(logging.ERROR)


_json = structlog.processors.JSONRenderer()


def _render(logger: object, method: str, event: structlog.typing.EventDict) -> str | bytes:
    try:
        return _json(logger, method, event)
    except TypeError, ValueError, RecursionError:
        # The event contains a key that is not a string, or a circular reference.
        plain = {name: value if isinstance(value, str | int | float) else repr(value) for name, value in event.items()}
        return _json(logger, method, plain)
