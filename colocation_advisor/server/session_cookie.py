"""Encrypt a user's token for the session cookie, with Fernet (https://github.com/fernet/spec)."""

import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Final

from cryptography.fernet import Fernet, InvalidToken
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

LIFETIME_S: Final = 8 * 3600
#: Encryption adds a third, and browsers silently drop a cookie of more than 4,096 bytes.
MAX_TOKEN_BYTES: Final = 2900


def encrypt_token(token: bytes, secret: bytes) -> str:
    """Return the value of a cookie that every server with this secret accepts for `LIFETIME_S`."""
    return _create_cipher(secret).encrypt(token).decode()


def decrypt_token(cookie: bytes, secret: bytes) -> bytes:
    """Return the token in a cookie. It is empty if the cookie is altered, expired or made with another secret."""
    try:
        token = _create_cipher(secret).decrypt_at_time(cookie, LIFETIME_S, int(time.time()))
        is_unaltered = urlsafe_b64encode(urlsafe_b64decode(cookie)) == cookie  # The decoder skips stray characters.
    except InvalidToken, ValueError:
        return b""
    return token if is_unaltered else b""


def read_creation_time(cookie: bytes) -> int:
    """Return when a cookie that `decrypt_token` accepts was made, in epoch seconds."""
    return int.from_bytes(urlsafe_b64decode(cookie)[1:9])


def _create_cipher(secret: bytes) -> Fernet:
    key = HKDF(SHA256(), length=32, salt=None, info=b"colocation-advisor session").derive(secret)
    return Fernet(urlsafe_b64encode(key))
