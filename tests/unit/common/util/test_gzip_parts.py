from __future__ import annotations

import random
import zlib

from acme_manager.common.util.gzip_parts import ReusedPart, compress_with_gzip


def test_any_mix_of_reused_and_new_parts_is_one_valid_gzip_member() -> None:
    rng = random.Random(0)
    texts = [b"", b"a", b"metric 1\n" * 5000, rng.randbytes(2000)]
    choices = [*texts, *map(ReusedPart, texts)]
    for count in range(20):
        parts = rng.choices(choices, k=count)
        decompressor = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
        assert decompressor.decompress(compress_with_gzip(parts)) == b"".join(parts)
        assert (decompressor.eof, decompressor.unused_data) == (True, b"")
