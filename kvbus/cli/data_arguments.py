"""Keys and values on the command line, which are stored as UTF-8 whatever the locale's encoding is.

Python 3.14 decodes the arguments with the locale's encoding, and Python 3.15 as UTF-8. A word must name the same key
with both, and the same key as in a program. A byte that is invalid in the locale's encoding is stored unchanged.
"""

import locale
import os
import sys


def argument_bytes(word: str) -> bytes:
    """Return the bytes that an argument stands for."""
    # Windows passes the arguments as text.
    text = word if sys.platform == "win32" else os.fsencode(word).decode(locale.getencoding(), "surrogateescape")
    return text.encode(errors="surrogateescape")


def argument_text(word: str) -> str:
    """Return the text that an argument stands for. The bytes that are not UTF-8 appear as surrogates."""
    return argument_bytes(word).decode(errors="surrogateescape")
