"""A bearer token, and the ways in which copying damages it."""

from __future__ import annotations

from acme_manager.domain.access.token import encode_bearer_token

SECRET = encode_bearer_token("c0ffee00-1234-4567-89ab-0123456789ab", "xYz_-" * 8 + "123")
DAMAGE = {
    "nothing": SECRET,
    "a line break at the end": f"{SECRET}\r\n",
    "wrapped by base64": f"{SECRET[:64]}\n{SECRET[64:]}\n",
    "wrapped and indented": f"  {SECRET[:30]}\n  {SECRET[30:60]}\n  {SECRET[60:]}\n",
    "a byte order mark": f"\ufeff{SECRET}\r\n",
    "zero-width spaces": f"\u200b{SECRET[:9]}\u200b{SECRET[9:]}",
    "a no-break space": f"\u00a0{SECRET}",
    "quotes": f'"{SECRET}"',
    "curly quotes": f"\u201c{SECRET}\u201d",
    "a header": f"Authorization: Bearer {SECRET}",
    "the header's value": f"Bearer {SECRET}",
    "a line for a shell": f"export ACME_MANAGER_TOKEN='{SECRET}'",
    "a line of YAML": f"token: {SECRET}",
    "a line of JSON": f'  "token": "{SECRET}",',
}
