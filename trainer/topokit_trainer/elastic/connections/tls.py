"""TLS 1.3 between the holders of one invitation.

Every member derives the same Ed25519 key from the secret with HKDF, and creates the same self-signed certificate for
that key. Both ends of a connection present this certificate, and trust no other certificate. Each session has fresh
keys, so a secret that leaks later cannot decrypt recorded traffic.
"""

from __future__ import annotations

import secrets
import ssl
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from topokit.errors import TopokitError, how_to_install
from topokit_trainer.elastic.connections.invitation import Invitation

# The validity period is so long that even a wrong system clock falls within it.
VALID_FROM = datetime(1960, 1, 1, tzinfo=UTC)
VALID_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)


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
