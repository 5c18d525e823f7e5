"""Lets two launchers exchange a token through keys of the job, which others can read.

A token with the role "reader" can read all keys of its job, but must not learn a token that can
push. So each launcher puts a public number of Diffie and Hellman into a key, and a token is
encrypted for each receiver. Nothing needs a signature, because only workers can put keys.
"""

import hashlib
import secrets

_PRIME = int(  # the group ffdhe2048 of RFC 7919, whose generator is 2
    "FFFFFFFFFFFFFFFFADF85458A2BB4A9AAFDC5620273D3CF1D8B9C583CE2D3695A9E13641146433FBCC939D"
    "CE249B3EF97D2FE363630C75D8F681B202AEC4617AD3DF1ED5D5FD65612433F51F5F066ED0856365553DED"
    "1AF3B557135E7F57C935984F0C70E0E68B77E2A689DAF3EFE8721DF158A136ADE73530ACCA4F483A797ABC"
    "0AB182B324FB61D108A94BB2C8E3FBB96ADAB760D7F4681D4F42A3DE394DF4AE56EDE76372BB190B07A7C8"
    "EE0A6D709E02FCE1CDF7E2ECC03404CD28342F619172FE9CE98583FF8E4F1232EEF28183C3FE3B1B4C6FAD"
    "733BB5FCBC2EC22005C58EF1837D1683B2C6F34A26C1B2EFFA886B423861285C97FFFFFFFFFFFFFFFF", 16)


class Seal:
    """A secret for one start. public: the number that the other launchers need"""

    def __init__(self) -> None:
        self._secret = secrets.randbits(256)
        self.public = pow(2, self._secret, _PRIME)

    def seal(self, text: str, receiver: int) -> str:
        """Encrypts a text. Each receiver may get only one text. receiver: its public number"""
        return self._mask(text.encode(), receiver, self.public).hex()

    def open(self, sealed: str, sender: int) -> str:
        return self._mask(bytes.fromhex(sealed), sender, sender).decode(errors="replace")

    def _mask(self, data: bytes, other: int, sender: int) -> bytes:
        """The mask depends on the sender, so the two directions have different masks."""
        shared = pow(other, self._secret, _PRIME)
        mask = hashlib.shake_256(f"{shared:x} {sender:x}".encode()).digest(len(data))
        return bytes(a ^ b for a, b in zip(data, mask))
