"""Tell the files that topokit has written from those that a user has written or edited.

A file that the user has not named may be replaced only if it is topokit's own, and unedited. Such a file ends with a
comment that holds the checksum of the text above it.
"""

from __future__ import annotations

import hashlib

SEAL_PREFIX = b"# topokit may replace this file until you edit it; checksum "


def checksum(data: bytes) -> str:
    """Return a short checksum of a file's contents.

    Examples
    --------
    >>> checksum(b"")
    'e3b0c44298fc1c14'
    """
    return hashlib.sha256(data).hexdigest()[:16]


def sealed(data: bytes) -> bytes:
    r"""Append the comment with the checksum to a text that ends with a newline.

    Examples
    --------
    >>> sealed(b"a,b\n").startswith(b"a,b\n# topokit may replace this file")
    True
    """
    return data + SEAL_PREFIX + checksum(data).encode() + b"\n"


def is_sealed(data: bytes) -> bool:
    r"""Return whether `sealed` has returned exactly this text.

    Examples
    --------
    >>> text = sealed(b"a,b\n")
    >>> is_sealed(text), is_sealed(text.replace(b"a,b", b"a,c")), is_sealed(text + b"b,c\n"), is_sealed(b"a,b\n")
    (True, False, False, False)
    """
    text_above, _, _ = data.rpartition(SEAL_PREFIX)
    return data == sealed(text_above)
