"""The logger of the package."""

import logging

from . import _native

# How often a waiting call looks for warnings.
WARNING_INTERVAL_S = 1

log = logging.getLogger("kvorum")


def log_warnings() -> None:
    """Logs the warnings that the Rust client has queued."""
    for warning in _native.take_warnings():
        log.warning("%s", warning)
