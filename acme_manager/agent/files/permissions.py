"""Access rights of a file: its owner, group, mode, POSIX ACL and SELinux label. Everything here blocks.

With an ACL, the digit for the group that `ls` and `chmod` show is the ACL's mask: the most that any of its entries
allows (acl(5)). `FileRights.mode` has what owner, group and others may do. So it can be compared with what a
configuration asks for, and everybody else who was let in by hand stays.
"""

from __future__ import annotations

import errno
import grp
import os
import pwd
import struct
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import reduce
from operator import or_
from pathlib import Path

import msgspec
from msgspec.structs import replace

_ACL, _LABEL = "system.posix_acl_access", "security.selinux"
_NOT_THERE = {errno.ENODATA, errno.ENOTSUP, errno.EPERM}
_ACL_VERSION = 2
_HEADER, _ENTRY = struct.Struct("<I"), struct.Struct("<HHI")  # version; tag, permissions, ID (linux/posix_acl_xattr.h)
_USER, _GROUP, _NAMED_GROUP, _MASK = 0x02, 0x04, 0x08, 0x10
_MASKED = _USER | _GROUP | _NAMED_GROUP
_DIGITS = {0x01: 6, _GROUP: 3, 0x20: 0}  # tags of owner, group and others: how far their digit is shifted in a mode
_PASS, _READ = 1, 4
_ROOT = 0  # may read everything
_MOST_IDS = 2**32 - 1  # in an entry of the ACL: no ID


class FileRights(msgspec.Struct, frozen=True, kw_only=True):
    """The rights on a file or folder; without an ACL or a label, these are empty."""

    uid: int
    gid: int
    mode: int
    acl: bytes = b""
    label: bytes = b""

    def with_mode(self, mode: int) -> FileRights:
        """Return these rights with another mode. The other entries of the ACL stay."""

        def entry(tag: int, bits: int, id: int) -> bytes:
            bits = mode >> _DIGITS[tag] & 7 if tag in _DIGITS else bits | (mode >> 3 & 7 if tag == _MASK else 0)
            return _ENTRY.pack(tag, bits, id)

        acl = self.acl and self.acl[: _HEADER.size] + b"".join(entry(*one) for one in _entries(self.acl))
        return replace(self, mode=mode, acl=acl)

    def letting_in(self, tag: int, id: int, bits: int) -> FileRights:
        """Return these rights with an ACL that also lets in a user or a group, depending on the tag."""
        mask = _mask(self.acl)
        entries = {(tag, id): bits & mask if tag & _MASKED else bits for tag, bits, id in _entries(self.acl)}
        entries = entries or {(tag, _MOST_IDS): self.mode >> shift & 7 for tag, shift in _DIGITS.items()}
        entries[tag, id] = entries.get((tag, id), 0) | bits
        entries[_MASK, _MOST_IDS] = reduce(or_, (bits for (tag, _), bits in entries.items() if tag & _MASKED))
        packed = (_ENTRY.pack(tag, bits, id) for (tag, id), bits in sorted(entries.items()))
        return replace(self, acl=_HEADER.pack(_ACL_VERSION) + b"".join(packed))

    def let_pass(self, uid: int, gids: Collection[int]) -> bool:
        """Return whether a user with these groups may pass through this folder, as the kernel decides it."""
        if uid == self.uid:
            return bool(self.mode >> 6 & _PASS)
        entries, mask = list(_entries(self.acl)), _mask(self.acl)
        for tag, bits, id in entries:
            if tag == _USER and id == uid:
                return bool(bits & mask & _PASS)
        groups = [(self.gid, self.mode >> 3), *((id, bits & mask) for tag, bits, id in entries if tag == _NAMED_GROUP)]
        theirs = [bits for gid, bits in groups if gid in gids]
        return any(bits & _PASS for bits in theirs or [self.mode])


class Ownership(msgspec.Struct, frozen=True, kw_only=True):
    """The owner and group that a configuration asks for, as names or numbers; empty means that it asks for none."""

    owner: str = ""
    group: str = ""

    def ids(self) -> tuple[int, int]:
        """Return the IDs of user and group, -1 for none. Raises LookupError if this host does not know one of them."""
        return (
            _id(self.owner, "user", lambda name: pwd.getpwnam(name).pw_uid),
            _id(self.group, "group", lambda name: grp.getgrnam(name).gr_gid),
        )


def read_rights(path: Path) -> FileRights:
    """Return the rights on an existing file or folder. Raises OSError."""
    stat, acl = path.stat(), _attribute(path, _ACL)
    mode = stat.st_mode & 0o777
    for tag, bits, _ in _entries(acl):
        if tag == _GROUP:
            mode = mode & 0o707 | (bits & _mask(acl)) << 3
    return FileRights(uid=stat.st_uid, gid=stat.st_gid, mode=mode, acl=acl, label=_attribute(path, _LABEL))


def give_rights(file: int, rights: FileRights, ids: tuple[int, int] = (-1, -1), mode: int | None = None) -> bool:
    """Give an open file these rights, but the owner and group in `ids`, unless they are -1, and the mode, if any.

    Without root, the owner and group in `rights` can't always be given. Then the ACL lets them read as before. Return
    false if there are no ACLs for that. Raises OSError.
    """
    os.fchown(file, *ids)
    new = replace(rights, acl=rights.acl or _attribute(file, _ACL)).with_mode(rights.mode if mode is None else mode)
    owner, group, others = (new.mode >> digit & 7 for digit in (6, 3, 0))
    shut_out: list[tuple[int, int, int]] = []
    if ids[0] == -1 and not _change_ids(file, rights.uid, -1) and rights.uid != _ROOT:
        shut_out.append((_USER, rights.uid, owner))
    if ids[1] == -1 and not _change_ids(file, -1, rights.gid):
        shut_out.append((_NAMED_GROUP, rights.gid, group))
        if mode is None:  # the agent's own group was not let in
            new = new.with_mode(new.mode & 0o707 | others << 3)
    shut_out = [one for one in shut_out if one[2] & ~others & _READ]
    for one in shut_out:
        new = new.letting_in(*one)
    os.fchmod(file, new.mode)  # after chown, which clears set-id bits
    kept = True
    for name, value in ((_ACL, new.acl), (_LABEL, new.label)):
        if value:
            try:
                os.setxattr(file, name, value)
            except OSError as error:
                if error.errno not in _NOT_THERE:
                    raise
                kept = kept and not (shut_out and name == _ACL)
    return kept


def remove_acl(file: int) -> None:
    """Remove the ACL of an open file, if it has one. Raises OSError."""
    if _attribute(file, _ACL):
        os.removexattr(file, _ACL)


def _change_ids(file: int, uid: int, gid: int) -> bool:
    with suppress(OSError):
        os.fchown(file, uid, gid)
        return True
    return False


def change_mode(path: Path, mode: int) -> None:
    """Change the mode of a file or folder, and nothing else about its rights. Raises OSError."""
    rights = read_rights(path).with_mode(mode)
    path.chmod(path.stat().st_mode & 0o7000 | mode)
    if rights.acl:
        os.setxattr(path, _ACL, rights.acl)


def _id(name: str, kind: str, find: Callable[[str], int]) -> int:
    if not name:
        return -1
    with suppress(KeyError, ValueError):
        return find(name)
    if name.isascii() and name.isdecimal() and int(name) < _MOST_IDS:
        return int(name)  # containers have users that their host has no name for
    advice = f": create the {kind}, or correct the certificate's 'owner' or 'group' setting"
    hint = ": set the user in 'owner' and the group in 'group'" if ":" in name else advice
    raise LookupError(f"there is no {kind} '{name}' on this host{hint}")


def _attribute(path: Path | int, name: str) -> bytes:
    try:
        return os.getxattr(path, name)
    except OSError as error:
        if error.errno not in _NOT_THERE:
            raise
        return b""


def _entries(acl: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield tag, permissions and ID of each entry."""
    return _ENTRY.iter_unpack(acl[_HEADER.size :])


def _mask(acl: bytes) -> int:
    return next((bits for tag, bits, _ in _entries(acl) if tag == _MASK), 7)
