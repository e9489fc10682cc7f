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

_ACL_XATTR = "system.posix_acl_access"
_SELINUX_XATTR = "security.selinux"
_XATTR_UNAVAILABLE_ERRNOS = {errno.ENODATA, errno.ENOTSUP, errno.EPERM}
_ACL_VERSION = 2
# The header is the version. An entry is tag, permissions and ID (linux/posix_acl_xattr.h).
_ACL_HEADER = struct.Struct("<I")
_ACL_ENTRY = struct.Struct("<HHI")
_TAG_NAMED_USER = 0x02
_TAG_OWNING_GROUP = 0x04
_TAG_NAMED_GROUP = 0x08
_TAG_MASK = 0x10
_MASKED_TAGS = _TAG_NAMED_USER | _TAG_OWNING_GROUP | _TAG_NAMED_GROUP
_MODE_SHIFT_BY_TAG = {0x01: 6, _TAG_OWNING_GROUP: 3, 0x20: 0}  # for owner, group and others
_EXECUTE_BIT = 1
_READ_BIT = 4
_ROOT_UID = 0  # may read everything
_UNDEFINED_ID = 2**32 - 1  # marks an ACL entry without an ID; all real IDs are lower


class FilePermissions(msgspec.Struct, frozen=True, kw_only=True):
    """The permissions of a file or folder. `acl` and `selinux_label` are empty if the file has none."""

    uid: int
    gid: int
    mode: int
    acl: bytes = b""
    selinux_label: bytes = b""

    def with_mode(self, mode: int) -> FilePermissions:
        """Return a copy with another mode. The other ACL entries are preserved."""

        def pack_entry(tag: int, bits: int, id: int) -> bytes:
            if tag in _MODE_SHIFT_BY_TAG:
                bits = mode >> _MODE_SHIFT_BY_TAG[tag] & 7
            elif tag == _TAG_MASK:
                bits |= mode >> 3 & 7
            return _ACL_ENTRY.pack(tag, bits, id)

        acl = self.acl and self.acl[: _ACL_HEADER.size] + b"".join(
            pack_entry(*fields) for fields in _unpack_acl_entries(self.acl)
        )
        return replace(self, mode=mode, acl=acl)

    def without_access_for_others(self) -> FilePermissions:
        """Return the permissions that a file with a private key inherits."""
        return self.with_mode(self.mode & 0o770)

    def with_acl_entry(self, tag: int, id: int, bits: int) -> FilePermissions:
        """Return a copy whose ACL also grants `bits` to a user or a group, depending on the tag."""
        mask = _get_acl_mask(self.acl)
        entries = {
            (tag, id): bits & mask if tag & _MASKED_TAGS else bits for tag, bits, id in _unpack_acl_entries(self.acl)
        }
        entries = entries or {(tag, _UNDEFINED_ID): self.mode >> shift & 7 for tag, shift in _MODE_SHIFT_BY_TAG.items()}
        entries[tag, id] = entries.get((tag, id), 0) | bits
        entries[_TAG_MASK, _UNDEFINED_ID] = reduce(
            or_, (bits for (tag, _), bits in entries.items() if tag & _MASKED_TAGS)
        )
        packed = (_ACL_ENTRY.pack(tag, bits, id) for (tag, id), bits in sorted(entries.items()))
        return replace(self, acl=_ACL_HEADER.pack(_ACL_VERSION) + b"".join(packed))

    def can_user_traverse(self, uid: int, gids: Collection[int]) -> bool:
        """Return True if a user with these groups may traverse this folder, by the kernel's rules."""
        if uid == self.uid:
            return bool(self.mode >> 6 & _EXECUTE_BIT)
        entries = list(_unpack_acl_entries(self.acl))
        mask = _get_acl_mask(self.acl)
        for tag, bits, id in entries:
            if tag == _TAG_NAMED_USER and id == uid:
                return bool(bits & mask & _EXECUTE_BIT)
        groups = [
            (self.gid, self.mode >> 3),
            *((id, bits & mask) for tag, bits, id in entries if tag == _TAG_NAMED_GROUP),
        ]
        matching_bits = [bits for gid, bits in groups if gid in gids]
        return any(bits & _EXECUTE_BIT for bits in matching_bits or [self.mode])


class FileOwnership(msgspec.Struct, frozen=True, kw_only=True):
    """The configured owner and group, as names or numbers. An empty value means not configured."""

    owner: str = ""
    group: str = ""

    @classmethod
    def parse(cls, text: str) -> FileOwnership:
        """Parse USER, USER:GROUP or :GROUP."""
        owner, _, group = text.partition(":")
        return cls(owner=owner.strip(), group=group.strip())

    def resolve_uid_and_gid(self) -> tuple[int, int]:
        """Return the IDs of user and group, -1 for none. Raises LookupError if this host does not know one of them."""
        return (
            _resolve_user_or_group_id(self.owner, "user", lambda name: pwd.getpwnam(name).pw_uid),
            _resolve_user_or_group_id(self.group, "group", lambda name: grp.getgrnam(name).gr_gid),
        )


def read_file_permissions(path: Path | int) -> FilePermissions:
    """Return the rights on an existing file or folder, by path or descriptor. Raises OSError."""
    stat = os.fstat(path) if isinstance(path, int) else path.stat()
    acl = _read_extended_attribute(path, _ACL_XATTR)
    mode = stat.st_mode & 0o777
    for tag, bits, _ in _unpack_acl_entries(acl):
        if tag == _TAG_OWNING_GROUP:
            mode = mode & 0o707 | (bits & _get_acl_mask(acl)) << 3
    return FilePermissions(
        uid=stat.st_uid,
        gid=stat.st_gid,
        mode=mode,
        acl=acl,
        selinux_label=_read_extended_attribute(path, _SELINUX_XATTR),
    )


def apply_file_permissions(
    descriptor: int, rights: FilePermissions, ids: tuple[int, int] = (-1, -1), mode: int | None = None
) -> bool:
    """Apply permissions to an open file. `ids` (unless -1) and `mode` (unless None) override those in `rights`.

    Without root, the owner and group in `rights` can't always be set. ACL entries then preserve their read access.
    Return False if that is needed but the file system has no ACLs. Raises OSError.
    """
    os.fchown(descriptor, *ids)
    new_rights = replace(rights, acl=rights.acl or _read_extended_attribute(descriptor, _ACL_XATTR)).with_mode(
        rights.mode if mode is None else mode
    )
    owner_bits, group_bits, other_bits = (new_rights.mode >> shift & 7 for shift in (6, 3, 0))
    needed_acl_entries: list[tuple[int, int, int]] = []
    if ids[0] == -1 and not _try_chown(descriptor, rights.uid, -1) and rights.uid != _ROOT_UID:
        needed_acl_entries.append((_TAG_NAMED_USER, rights.uid, owner_bits))
    if ids[1] == -1 and not _try_chown(descriptor, -1, rights.gid):
        needed_acl_entries.append((_TAG_NAMED_GROUP, rights.gid, group_bits))
        if mode is None:  # the agent's own group had no access before
            new_rights = new_rights.with_mode(new_rights.mode & 0o707 | other_bits << 3)
    needed_acl_entries = [
        (tag, account_id, bits) for tag, account_id, bits in needed_acl_entries if bits & ~other_bits & _READ_BIT
    ]
    for acl_entry in needed_acl_entries:
        new_rights = new_rights.with_acl_entry(*acl_entry)
    os.fchmod(descriptor, new_rights.mode)  # after chown, which clears set-id bits
    access_preserved = True
    for name, value in ((_ACL_XATTR, new_rights.acl), (_SELINUX_XATTR, new_rights.selinux_label)):
        if value:
            try:
                os.setxattr(descriptor, name, value)
            except OSError as error:
                if error.errno not in _XATTR_UNAVAILABLE_ERRNOS:
                    raise
                if needed_acl_entries and name == _ACL_XATTR:
                    access_preserved = False
    return access_preserved


def remove_acl(descriptor: int) -> None:
    """Remove the ACL of an open file, if it has one. Raises OSError."""
    if _read_extended_attribute(descriptor, _ACL_XATTR):
        os.removexattr(descriptor, _ACL_XATTR)


def _try_chown(descriptor: int, uid: int, gid: int) -> bool:
    with suppress(OSError):
        os.fchown(descriptor, uid, gid)
        return True
    return False


def chmod_preserving_acl(path: Path, mode: int) -> None:
    """Change the mode of a file or folder, and nothing else about its rights. Raises OSError."""
    rights = read_file_permissions(path).with_mode(mode)
    path.chmod(path.stat().st_mode & 0o7000 | mode)
    if rights.acl:
        os.setxattr(path, _ACL_XATTR, rights.acl)


def _resolve_user_or_group_id(name: str, kind: str, look_up_id: Callable[[str], int]) -> int:
    if not name:
        return -1
    with suppress(KeyError, ValueError):
        return look_up_id(name)
    if name.isascii() and name.isdecimal() and int(name) < _UNDEFINED_ID:
        return int(name)  # containers have users that their host has no name for
    advice = f"create the {kind}, or correct the certificate's 'owner' or 'group' setting"
    raise LookupError(f"there is no {kind} '{name}' on this host: {advice}")


def _read_extended_attribute(path: Path | int, name: str) -> bytes:
    try:
        return os.getxattr(path, name)
    except OSError as error:
        if error.errno not in _XATTR_UNAVAILABLE_ERRNOS:
            raise
        return b""


def _unpack_acl_entries(acl: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield tag, permissions and ID of each entry."""
    return _ACL_ENTRY.iter_unpack(acl[_ACL_HEADER.size :])


def _get_acl_mask(acl: bytes) -> int:
    return next((bits for tag, bits, _ in _unpack_acl_entries(acl) if tag == _TAG_MASK), 7)
