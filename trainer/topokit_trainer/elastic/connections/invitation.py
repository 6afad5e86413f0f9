"""An invitation to a run, which encodes the lighthouse's address and the secret that all members share.

The text is ``topokit-`` and then, in base 32: a version, the secret, the port, the host, and their CRC-32.
Error messages never quote text that might be an invitation.

The holders of one invitation connect with TLS 1.3. Every member derives the same Ed25519 key from the secret with HKDF,
and creates the same self-signed certificate for that key. Both ends of a connection present this certificate, and trust
no other certificate. Each session has fresh keys, so a secret that leaks later cannot decrypt recorded traffic.
"""

from __future__ import annotations

import base64
import os
import re
import secrets
import ssl
import struct
import tempfile
import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from topokit.errors import InputError, TopokitError, how_to_install
from topokit.text.files import decode_text
from topokit_trainer.elastic.connections.host_port import HOST, Address

VARIABLE = "TOPOKIT_INVITE"
PREFIX = "topokit-"
VERSION = 1
SECRET_BYTES = 20
FIXED_PART = struct.Struct(f">B{SECRET_BYTES}sH")
LONGEST_FILE = 4096  # bytes
REMEDY = "copy the whole line that 'topokit lighthouse --invite HOST' prints"

# The validity period is so long that even a wrong system clock falls within it.
VALID_FROM = datetime(1960, 1, 1, tzinfo=UTC)
VALID_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)


@dataclass(frozen=True)
class Invitation:
    """The address of a lighthouse, and the secret from which the keys of its run are derived.

    Examples
    --------
    >>> invitation = Invitation(("oslo", 29510))
    >>> invitation, Invitation.parse(invitation.text()) == invitation
    (Invitation(address=('oslo', 29510)), True)
    """

    address: Address
    secret: bytes = field(default_factory=lambda: secrets.token_bytes(SECRET_BYTES), repr=False)

    def text(self) -> str:
        """Return the invitation as a string without spaces. The string contains the secret."""
        host, port = self.address
        body = FIXED_PART.pack(VERSION, self.secret, port) + host.encode("ascii")
        return PREFIX + base64.b32encode(body + _checksum(body)).decode().rstrip("=").lower()

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Parse the text of an invitation. Line breaks and quotes, as a chat program may add, are ignored."""
        word = _bare(text)
        if not word.startswith(PREFIX):
            raise InputError(f"the invitation does not begin with {PREFIX!r}; {REMEDY}")
        digits = word.removeprefix(PREFIX).upper()
        data = b""
        with suppress(ValueError):
            data = base64.b32decode(digits + "=" * (-len(digits) % 8))
        body = data[:-4]
        if len(body) <= FIXED_PART.size or data[-4:] != _checksum(body):
            raise InputError(f"the invitation is incomplete or mistyped; {REMEDY}")
        version, secret, port = FIXED_PART.unpack_from(body)
        host = body[FIXED_PART.size :].decode("ascii", "replace")
        if version != VERSION or not re.fullmatch(HOST, host):
            raise InputError("the invitation is from another version of topokit; install the same version everywhere")
        return cls((host, port), secret)

    @classmethod
    def read(cls, given: str | Path) -> Invitation:
        """Read an invitation from `given`, which is either its text or the path of a file that contains it."""
        path = os.path.expanduser(given) if "\0" not in str(given) else ""
        if not os.path.exists(path):
            if _bare(str(given)).startswith(PREFIX) and "." not in str(given):
                return cls.parse(str(given))
            raise InputError(
                f"{VARIABLE} (or invite=) is neither an invitation, which begins with {PREFIX!r}, nor the path of an "
                f"existing file; {REMEDY}"
            )
        try:
            with open(path, "rb") as file:
                return cls.parse(decode_text(file.read(LONGEST_FILE)))
        except OSError as error:
            raise InputError(f"cannot read the invitation in {path}: {error.strerror}") from None
        except InputError:
            raise InputError(f"{path} holds no complete invitation; {REMEDY}") from None

    def save(self, path: Path) -> None:
        """Write the invitation to a file atomically. Only the owner can read the file, even while it is written."""
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".invitation")  # has mode 0600
            with open(descriptor, "w", encoding="ascii") as file:
                file.write(self.text() + "\n")
                file.flush()
                os.fsync(descriptor)
            os.replace(temporary, path)
        except OSError as error:
            raise InputError(f"cannot write the invitation to {path}: {error.strerror}") from None


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(4, "big")


def _bare(text: str) -> str:
    """Remove white space, invisible characters, quotes, and a leading ``TOPOKIT_INVITE=``."""
    word = re.sub("[\\s'\"`\u00ad\u200b\u2018\u2019\u201c\u201d\ufeff]", "", text)
    return word.removeprefix("export").removeprefix(f"{VARIABLE}=").lower()


def default_file(port: int) -> Path:
    """Return the default path at which the lighthouse on `port` stores its invitation."""
    state = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state"
    return Path(state, "topokit", f"invitation-{port}")


def kept_invitation(path: Path, address: Address, *, renew: bool) -> Invitation:
    """Return an invitation for `address` that reuses the secret saved at `path`.

    A new secret is generated if the file does not exist, or if `renew` is set. The file is not written.
    """
    if not path.exists():
        return Invitation(address)
    kept = Invitation.read(path)  # validate even with `renew`, so that an unrelated file is never overwritten
    if renew:
        return Invitation(address)
    if path.stat().st_mode & 0o077:
        raise InputError(f"other users have access to {path}; pass --new-invitation, or run chmod 600 on the file")
    return Invitation(address, kept.secret)


class Tls(NamedTuple):
    """The TLS contexts for outgoing (`client`) and incoming (`server`) connections."""

    client: ssl.SSLContext
    server: ssl.SSLContext


def tls_of(invitation: Invitation) -> Tls:
    """Return TLS contexts that accept only peers with the same invitation."""
    password = secrets.token_hex(32).encode()
    try:
        certificate, key = _certificate_and_key(invitation, password)
    except ImportError as error:
        raise TopokitError(f"invitations need cryptography ({error}); {how_to_install('elastic')}") from None
    tls = Tls(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    with TemporaryDirectory() as folder:
        # `ssl` reads keys only from files. This file is encrypted, and its password never leaves the process.
        path = Path(folder, "member.pem")
        path.write_bytes(certificate + key)
        for context in tls:
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.check_hostname = False  # the key identifies a member, regardless of its host name
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(cadata=certificate.decode())
            context.load_cert_chain(path, password=password)
    tls.server.num_tickets = 0  # disable session resumption, so that every connection authenticates
    return tls


def _certificate_and_key(invitation: Invitation, password: bytes) -> tuple[bytes, bytes]:
    """Return the certificate and the private key in PEM format. The key is encrypted with `password`."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    seed = HKDF(hashes.SHA256(), length=32, salt=None, info=b"topokit member key 1").derive(invitation.secret)
    key = Ed25519PrivateKey.from_private_bytes(seed)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "member")])
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=1,
        not_valid_before=VALID_FROM,
        not_valid_after=VALID_UNTIL,
    )
    certificate = builder.sign(key, algorithm=None)
    pem = serialization.Encoding.PEM
    encryption = serialization.BestAvailableEncryption(password)
    return certificate.public_bytes(pem), key.private_bytes(pem, serialization.PrivateFormat.PKCS8, encryption)
