"""Reads and sets file permissions: owner, group, mode, POSIX ACL and SELinux label. Everything here blocks.

With an ACL, the group digit that `ls` and `chmod` show is the ACL's mask, the upper limit for its entries (acl(5)).
`FilePermissions.mode` instead holds the effective permissions of owner, group and others. It can therefore be compared
with the configured mode, and ACL entries that were added manually are preserved.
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

_ACL = "system.posix_acl_access"
_LABEL = "security.selinux"
_NOT_THERE = {errno.ENODATA, errno.ENOTSUP, errno.EPERM}
_ACL_VERSION = 2
# The header is the version. An entry is tag, permissions and ID (linux/posix_acl_xattr.h).
_HEADER = struct.Struct("<I")
_ENTRY = struct.Struct("<HHI")
_USER = 0x02
_GROUP = 0x04
_NAMED_GROUP = 0x08
_MASK = 0x10
_MASKED = _USER | _GROUP | _NAMED_GROUP
_DIGITS = {0x01: 6, _GROUP: 3, 0x20: 0}  # for owner, group and others
_PASS = 1
_READ = 4
_ROOT = 0  # may read everything
_MOST_IDS = 2**32 - 1  # marks an ACL entry without an ID; all real IDs are lower


class FileRights(msgspec.Struct, frozen=True, kw_only=True):
    """The permissions of a file or folder. `acl` and `selinux_label` are empty if the file has none."""

    uid: int
    gid: int
    mode: int
    acl: bytes = b""
    label: bytes = b""

    def with_mode(self, mode: int) -> FileRights:
        """Return a copy with another mode. The other ACL entries are preserved."""

        def pack_entry(tag: int, bits: int, id: int) -> bytes:
            if tag in _DIGITS:
                bits = mode >> _DIGITS[tag] & 7
            elif tag == _MASK:
                bits |= mode >> 3 & 7
            return _ENTRY.pack(tag, bits, id)

        acl = self.acl and self.acl[: _HEADER.size] + b"".join(pack_entry(*fields) for fields in _entries(self.acl))
        return replace(self, mode=mode, acl=acl)

    def letting_in(self, tag: int, id: int, bits: int) -> FileRights:
        """Return a copy whose ACL also grants `bits` to a user or a group, depending on the tag."""
        mask = _mask(self.acl)
        entries = {(tag, id): bits & mask if tag & _MASKED else bits for tag, bits, id in _entries(self.acl)}
        entries = entries or {(tag, _MOST_IDS): self.mode >> shift & 7 for tag, shift in _DIGITS.items()}
        entries[tag, id] = entries.get((tag, id), 0) | bits
        entries[_MASK, _MOST_IDS] = reduce(or_, (bits for (tag, _), bits in entries.items() if tag & _MASKED))
        packed = (_ENTRY.pack(tag, bits, id) for (tag, id), bits in sorted(entries.items()))
        return replace(self, acl=_HEADER.pack(_ACL_VERSION) + b"".join(packed))

    def let_pass(self, uid: int, gids: Collection[int]) -> bool:
        """Return True if a user with these groups may traverse this folder, by the kernel's rules."""
        if uid == self.uid:
            return bool(self.mode >> 6 & _PASS)
        entries = list(_entries(self.acl))
        mask = _mask(self.acl)
        for tag, bits, id in entries:
            if tag == _USER and id == uid:
                return bool(bits & mask & _PASS)
        groups = [(self.gid, self.mode >> 3), *((id, bits & mask) for tag, bits, id in entries if tag == _NAMED_GROUP)]
        matching_bits = [bits for gid, bits in groups if gid in gids]
        return any(bits & _PASS for bits in matching_bits or [self.mode])


class Ownership(msgspec.Struct, frozen=True, kw_only=True):
    """The configured owner and group, as names or numbers. An empty value means not configured."""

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
    stat = path.stat()
    acl = _attribute(path, _ACL)
    mode = stat.st_mode & 0o777
    for tag, bits, _ in _entries(acl):
        if tag == _GROUP:
            mode = mode & 0o707 | (bits & _mask(acl)) << 3
    return FileRights(uid=stat.st_uid, gid=stat.st_gid, mode=mode, acl=acl, label=_attribute(path, _LABEL))


def give_rights(file: int, rights: FileRights, ids: tuple[int, int] = (-1, -1), mode: int | None = None) -> bool:
    """Apply permissions to an open file. `ids` (unless -1) and `mode` (unless None) override those in `rights`.

    Without root, the owner and group in `rights` can't always be set. ACL entries then preserve their read access.
    Return False if that is needed but the file system has no ACLs. Raises OSError.
    """
    os.fchown(file, *ids)
    new_rights = replace(rights, acl=rights.acl or _attribute(file, _ACL)).with_mode(
        rights.mode if mode is None else mode
    )
    owner_bits, group_bits, other_bits = (new_rights.mode >> shift & 7 for shift in (6, 3, 0))
    needed_acl_entries: list[tuple[int, int, int]] = []
    if ids[0] == -1 and not _change_ids(file, rights.uid, -1) and rights.uid != _ROOT:
        needed_acl_entries.append((_USER, rights.uid, owner_bits))
    if ids[1] == -1 and not _change_ids(file, -1, rights.gid):
        needed_acl_entries.append((_NAMED_GROUP, rights.gid, group_bits))
        if mode is None:  # the agent's own group had no access before
            new_rights = new_rights.with_mode(new_rights.mode & 0o707 | other_bits << 3)
    needed_acl_entries = [
        (tag, account_id, bits) for tag, account_id, bits in needed_acl_entries if bits & ~other_bits & _READ
    ]
    for acl_entry in needed_acl_entries:
        new_rights = new_rights.letting_in(*acl_entry)
    os.fchmod(file, new_rights.mode)  # after chown, which clears set-id bits
    access_preserved = True
    for name, value in ((_ACL, new_rights.acl), (_LABEL, new_rights.label)):
        if value:
            try:
                os.setxattr(file, name, value)
            except OSError as error:
                if error.errno not in _NOT_THERE:
                    raise
                if needed_acl_entries and name == _ACL:
                    access_preserved = False
    return access_preserved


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
