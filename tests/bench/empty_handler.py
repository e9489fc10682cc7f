"""The baseline of `scripts/bench api`: an empty handler on Quart-Trio and Hypercorn with default settings."""

from __future__ import annotations

import sys

import trio
from hypercorn.config import Config
from hypercorn.trio import serve
from quart_trio import QuartTrio

app = QuartTrio(__name__)


@app.get("/")
async def nothing() -> str:
    """Return an empty response."""
    return ""


if __name__ == "__main__":
    config = Config()
    config.bind = [sys.argv[1]]
    trio.run(serve, app, config)
